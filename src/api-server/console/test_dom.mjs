// A minimal browser for running the pages under `node`: elements without layout, and a mock cluster.

class Node {
  constructor() {
    this.parent = null;
  }

  remove() {
    if (this.parent) this.parent.nodes = this.parent.nodes.filter((node) => node !== this);
    this.parent = null;
  }
}

class Text extends Node {
  constructor(data) {
    super();
    this.textContent = data;
  }
}

const ofData = (element) => new Proxy({}, {
  get: (_, name) => element.attributes.get(`data-${name}`),
  set: (_, name, value) => Boolean(element.attributes.set(`data-${name}`, String(value))),
  deleteProperty: (_, name) => element.attributes.delete(`data-${name}`) || true,
});

class Element extends Node {
  constructor(tag) {
    super();
    Object.assign(this, { tag, nodes: [], attributes: new Map(), listeners: {}, scrollTop: 0, clientHeight: 0, scrollHeight: 0 });
    this.style = { setProperty() {} };
    if (tag === 'div') Object.assign(this, { clientWidth: 120, clientHeight: 52 });
    this.dataset = ofData(this);
    this.classList = { toggle: (name, on) => {
      const names = new Set(this.className.split(' ').filter(Boolean));
      if (on) names.add(name);
      else names.delete(name);
      this.className = [...names].join(' ');
    } };
  }

  setAttribute(name, value) {
    this.attributes.set(name, value);
  }

  removeAttribute(name) {
    this.attributes.delete(name);
  }

  get valueAsNumber() {
    return Number(this.value);
  }

  getAttribute(name) {
    return this.attributes.get(name) ?? null;
  }

  addEventListener(name, listener) {
    (this.listeners[name] ??= []).push(listener);
  }

  dispatch(name, event = {}) {
    return Promise.all((this.listeners[name] ?? []).map((listener) => listener({ target: this, currentTarget: this, preventDefault() {},
      ...event })));
  }

  click() {
    return this.dispatch('click');
  }

  append(...nodes) {
    for (const node of nodes) this.insertBefore(typeof node === 'object' ? node : new Text(node), null);
  }

  insertBefore(node, next) {
    node.remove();
    node.parent = this;
    const at = next ? this.nodes.indexOf(next) : this.nodes.length;
    if (at < 0) throw new Error('the next one is no child');
    this.nodes.splice(at, 0, node);
  }

  replaceChildren(...nodes) {
    for (const node of this.nodes) node.parent = null;
    this.nodes = [];
    this.append(...nodes);
  }

  contains(node) {
    return node === this || this.nodes.some((child) => child instanceof Element && child.contains(node));
  }

  all() {
    return this.children.flatMap((child) => [child, ...child.all()]);
  }

  querySelectorAll(tag) {
    return this.all().filter((element) => element.tag === tag);
  }

  querySelector() {
    return null;
  }

  get children() {
    return this.nodes.filter((node) => node instanceof Element);
  }

  get childElementCount() {
    return this.children.length;
  }

  get firstElementChild() {
    return this.children[0] ?? null;
  }

  get nextElementSibling() {
    const all = this.parent?.children ?? [];
    return all[all.indexOf(this) + 1] ?? null;
  }

  get firstChild() {
    return this.nodes[0] ?? null;
  }

  get lastChild() {
    return this.nodes.at(-1) ?? null;
  }

  get textContent() {
    return this.nodes.map((node) => node.textContent).join('');
  }

  set textContent(value) {
    this.replaceChildren(...(value === '' ? [] : [String(value)]));
  }

  focus() {
    document.activeElement = this;
  }

  scrollIntoView() {}

  showModal() {}

  close(value) {
    this.returnValue = value;
    this.dispatch('close');
  }

  getBoundingClientRect() {
    return { x: 0, y: 0 };
  }

  getContext() {
    return { clearRect() {}, fillRect() { rectangles += 1; } };
  }
}

let rectangles = 0;
/** The number of rectangles drawn on canvases so far. */
export const painted = () => rectangles;

/** An observer that reports every element as visible. */
class Observer {
  constructor(tell) {
    this.tell = tell;
  }

  observe(target) {
    setTimeout(() => this.tell([{ target, isIntersecting: true, contentRect: { width: 120 } }]));
  }

  unobserve() {}

  disconnect() {}
}

for (const [property, attribute] of [['className', 'class'], ['title', 'title'], ['value', 'value']]) {
  Object.defineProperty(Element.prototype, property, {
    get() {
      const chosen = this.tag === 'select' && property === 'value' ? this.firstChild?.value : null;
      return this.attributes.get(attribute) ?? chosen ?? '';
    },
    set(value) {
      this.attributes.set(attribute, String(value));
    },
  });
}
for (const property of ['hidden', 'disabled', 'checked', 'open']) {
  Object.defineProperty(Element.prototype, property, {
    get() {
      return this.attributes.has(property);
    },
    set(value) {
      if (value) this.attributes.set(property, '');
      else this.attributes.delete(property);
    },
  });
}

const storage = () => {
  const kept = new Map();
  return { getItem: (name) => kept.get(name) ?? null, setItem: (name, value) => kept.set(name, String(value)),
    removeItem: (name) => kept.delete(name) };
};

/**
 * Mock WebSockets of `phalanx console`. They stream the result of `answer` for a GET, or pass messages to its `hears`
 * callback.
 */
const socketsOf = (answer) => class {
  static OPEN = 1;

  constructor(url, protocols) {
    const token = atob(protocols.at(-1).split('.').at(-1));
    const Accept = url.search.includes('watch=1') ? 'as=Table' : '*/*';
    this.readyState = 1;
    setTimeout(async () => {
      const given = await answer('GET', url.pathname + url.search, undefined, { Accept, Authorization: `Bearer ${token}` });
      const tell = (text) => this.onmessage({ data: new TextEncoder().encode(text).buffer });
      const say = (bytes) => this.onmessage({ data: Uint8Array.from(bytes).buffer });
      this.send = (message) => given.hears(message, say, () => this.close());
      this.onopen();
      if (given.hears) return;
      if (given instanceof Response) this.onmessage({ data: JSON.stringify({ code: given.status, ...await given.json() }) });
      else if (!Array.isArray(given)) tell(given);
      else {
        given.close = () => this.close();
        given.push = (line) => tell(`${JSON.stringify(line)}\n`);
        return;
      }
      this.close();
    });
  }

  close() {
    this.readyState = 3;
    setTimeout(() => this.onclose?.());
  }
};

/**
 * Installs the mock browser at `hash`. `answer(method, path, body, headers)` plays the cluster. It returns a value, a
 * string, a `Response`, or an empty array for a stream, whose `push` then sends a line.
 */
export function browser(hash, answer) {
  const ids = Object.fromEntries(['menu', 'tools', 'banner', 'drains', 'page', 'notice'].map((id) => [id, new Element(id)]));
  const listeners = {};
  const location = { hash, protocol: 'http:', href: 'http://127.0.0.1:1/console/' };
  Object.assign(globalThis, {
    location,
    document: {
      createElement: (tag) => new Element(tag), createElementNS: (_, tag) => new Element(tag), getElementById: (id) => ids[id], addEventListener() {}, removeEventListener() {},
      documentElement: new Element('html'), body: new Element('body'), hidden: false, activeElement: null, title: '',
      getSelection: () => null,
    },
    sessionStorage: storage(),
    localStorage: storage(),
    history: { replaceState: (_, __, to) => { location.hash = to; } },
    matchMedia: (query) => ({ matches: !query.includes('width'), addEventListener() {} }),
    getComputedStyle: () => ({ borderTopColor: 'green' }),
    IntersectionObserver: Observer,
    ResizeObserver: Observer,
    dispatchEvent: (event) => listeners[event.type]?.(event),
    requestAnimationFrame: (paint) => setTimeout(paint, 16),
    addEventListener: (name, listener) => { listeners[name] = listener; },
    CSS: { escape: String },
    WebSocket: socketsOf(answer),
    fetch: async (path, { method = 'GET', body, headers = {}, signal } = {}) => {
      const given = await answer(method, path, body, headers);
      if (given instanceof Response) return given;
      signal?.throwIfAborted();
      return new Response(typeof given === 'string' ? given : JSON.stringify(given));
    },
  });
  document.body.append(ids.page);
  return { ids, go: (to) => {
    location.hash = to;
    listeners.hashchange();
  } };
}

/** Waits for a condition. On timeout, fails with the actual state. */
export async function until(what, is, instead = () => '') {
  for (let rounds = 0; rounds < 4_000; rounds += 1) {
    if (is()) return;
    await new Promise((resolve) => setTimeout(resolve, 5));
  }
  throw new Error(`never: ${what}; there is ${instead()}`);
}

// DOM helpers. Text is never parsed as markup, so a name like <img onerror=...> is displayed literally.

/**
 * Creates an element. Attributes that start with `on` are listeners. `true` sets an attribute, and `false` or `null`
 * omits it. Children are elements, text or arrays of them.
 */
export function h(tag, attributes, ...children) {
  return made(document.createElement(tag), attributes, children);
}

/** Like `h`, for SVG elements. */
export function svg(tag, attributes, ...children) {
  return made(document.createElementNS('http://www.w3.org/2000/svg', tag), attributes, children);
}

function made(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (name.startsWith('on')) {
      if (typeof value === 'function') element.addEventListener(name.slice(2), value);
    } else if (name === 'href' && !(value instanceof URL ? /^https?:$/.test(value.protocol) : /^[#?]/.test(value))) {
      // User input could be a `javascript:` URL. So text links only within the console, and a `URL` only to a website.
    } else if (name === 'value' || name === 'checked') {
      element[name] = value;
    } else if (value === true) {
      element.setAttribute(name, '');
    } else if (value !== false && value !== null && value !== undefined) {
      element.setAttribute(name, String(value));
    }
  }
  element.append(...flat(children));
  return element;
}

/** Replaces an element's children. */
export function fill(element, ...children) {
  element.replaceChildren(...flat(children));
  return element;
}

/** Like `fill`, but does not touch children that are already in place. */
export function refill(element, children) {
  const wanted = new Set(children);
  for (const child of Array.from(element.children)) if (!wanted.has(child)) child.remove();
  let at = element.firstElementChild;
  for (const child of children) {
    if (child === at) at = at.nextElementSibling;
    else element.insertBefore(child, at);
  }
}

/**
 * Replaces an element's content only if its text or links differ, and keeps the focus on the same link.
 * @param {HTMLElement} element
 * @param {HTMLElement} content
 */
export function renew(element, content) {
  const targets = (parent) => [...parent.querySelectorAll('a')].map((link) => link.getAttribute('href'));
  if (element.textContent === content.textContent && targets(element).join() === targets(content).join()) return;

  const focused = element.contains(document.activeElement) && document.activeElement.getAttribute('href');
  fill(element, content);
  if (focused) element.querySelectorAll('a')[targets(element).indexOf(focused)]?.focus({ preventScroll: true });
}

/**
 * A list of names and values. Falsy rows are omitted.
 * @param {([string, unknown] | false | undefined)[]} rows
 * @returns {HTMLElement}
 */
export function definitions(rows) {
  return h('dl', null, rows.filter(Boolean).map(([name, value]) => [h('dt', null, name), h('dd', null, value)]));
}

/**
 * A card with a table.
 * @param {string} title
 * @param {string[]} columns
 * @param {unknown[][]} rows
 * @param {{style?: string, hint?: unknown}} [options] the table's class, and a note below it
 * @returns {HTMLElement}
 */
export function rowsOf(title, columns, rows, { style, hint } = {}) {
  const table = h('table', { class: style },
    h('thead', null, h('tr', null, columns.map((name) => h('th', { scope: 'col' }, name)))),
    h('tbody', null, rows.map(([first, ...rest]) => h('tr', null, h('th', { scope: 'row' }, first), rest.map((cell) => h('td', null, cell))))));
  return h('section', { class: 'card' }, h('h2', null, title),
    rows.length > 0 && h('div', { class: 'scroll' }, table), hint && h('p', { class: 'hint' }, hint));
}

function flat(children) {
  return children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false)
    .map((child) => (typeof child === 'object' ? child : String(child)));
}

/** Sets the text only if it differs, so that screen readers and selections are not disturbed. */
export function text(element, value) {
  if (element.textContent !== String(value)) element.textContent = String(value);
}

/** Shows a status message and announces it to screen readers. */
export function notify(message, isError = false) {
  const notice = document.getElementById('notice');
  notice.className = isError ? 'trouble' : '';
  text(notice, message);
  clearTimeout(notify.timer);
  notify.timer = setTimeout(() => text(notice, ''), isError ? 12_000 : 5_000);
}

/** Creates a button that runs `work`, ignores clicks while it runs, and shows the result. */
export function act(label, work, attributes) {
  let isBusy = false;
  const busy = (now) => {
    isBusy = now;
    // `disabled` would take the focus away from keyboard users.
    button.setAttribute('aria-disabled', String(now));
  };
  const button = h('button', { type: 'button', ...attributes, onclick: async () => {
    if (isBusy) return;
    busy(true);
    try {
      const done = await work();
      if (done) notify(done);
    } catch (error) {
      notify(error.message, true);
    } finally {
      busy(false);
    }
  } }, label);
  return button;
}

/** Asks the user to confirm an irreversible action. `details` appear below the question. */
export function askToConfirm(question, yes, details = null) {
  return new Promise((resolve) => {
    const dialog = h('dialog', { 'aria-label': question, onclose: () => {
      dialog.remove();
      resolve(dialog.returnValue === 'yes');
    } },
    h('p', null, question), details,
    h('p', { class: 'row' },
      h('button', { type: 'button', onclick: () => dialog.close('') }, 'Cancel'),
      h('button', { type: 'button', class: 'danger', onclick: () => dialog.close('yes') }, yes)));
    document.body.append(dialog);
    dialog.showModal();
  });
}

/** Formats a duration given in milliseconds. */
export function duration(ms) {
  if (ms < 1000) return `${Math.max(0, Math.round(ms))} ms`;
  if (ms < 60_000) return `${(ms / 1000).toFixed(2)} s`;
  const s = Math.floor(ms / 1000);
  const parts = [[86_400, 'd'], [3_600, 'h'], [60, 'm'], [1, 's']].map(([unit, name], at, all) => {
    const above = at === 0 ? Infinity : all[at - 1][0];
    return [Math.floor((s % above) / unit), name];
  });
  const first = parts.findIndex(([count]) => count > 0);
  return parts.slice(first, first + 2).filter(([count]) => count > 0).map(([count, name]) => `${count}${name}`).join(' ');
}

/** @type {(time: string | number) => HTMLElement} An age that `tick` keeps current. */
export function ago(time) {
  return Object.assign(h('time', null, age(time)), { since: time });
}

/** Updates all ages on the page. */
export function tick() {
  for (const element of document.body.querySelectorAll('time')) text(element, age(element.since));
}

/** Formats the time elapsed since an API timestamp or a time in ms. */
function age(time) {
  const ms = Date.now() - (typeof time === 'number' ? time : Date.parse(time));
  return Number.isNaN(ms) ? '' : ms < 1000 ? 'now' : duration(Math.floor(ms / 1000) * 1000).replace('.00', '');
}

// Helpers for the browser tests. They are loaded before the page's own scripts.

const TIMEOUT_MS = 60_000;
const PROJECTOR_HEIGHT = 720;

/** The violations of the content security policy. */
const forbidden = [];
addEventListener('securitypolicyviolation', (event) => forbidden.push(`${event.violatedDirective}: ${event.blockedURI}`));

/** Evaluates `is` after each DOM change, and resolves to its first truthy value. A timeout reports the page's text. */
function until(what, is) {
  return new Promise((done, fail) => {
    const observer = new MutationObserver(check);
    let trouble = '';
    const timer = setTimeout(() => {
      observer.disconnect();
      fail(new Error(`timed out waiting for ${what}; last error: ${trouble}\n${document.body.innerText}`));
    }, TIMEOUT_MS);
    function check() {
      let found = null;
      try {
        found = is();
      } catch (error) {
        // The element does not exist yet.
        trouble = error.message;
      }
      if (!found) return;
      observer.disconnect();
      clearTimeout(timer);
      done(found);
    }
    observer.observe(document, { subtree: true, childList: true, characterData: true, attributes: true });
    check();
  });
}

const shows = (words) => Boolean(document.getElementById('page')?.textContent.includes(words));
const machine = (name) => [...document.querySelectorAll('.machine')].find((panel) => panel.querySelector('a').textContent === name);
const logs = () => document.querySelector('[aria-label="Logs"]');
/** The terminal's text. It is drawn only while it is on the screen, and a growing log can push it off. */
function terminal() {
  const rows = document.querySelector('.xterm-rows');
  rows.scrollIntoView({ block: 'nearest' });
  return rows.textContent.replaceAll('\u00a0', ' ');
}
/** The number of rows on the terminal's screen, without the scrollback. */
const terminalRows = () => document.querySelectorAll('.xterm-rows > div').length;
/** The color of the terminal's text that consists of `words`. */
const terminalColour = (words) => getComputedStyle([...document.querySelectorAll('.xterm-rows span')].find((span) => span.textContent === words)).color;

/** The visible control with this name. */
function control(name, kinds = 'a, button, input, label, summary') {
  return [...document.querySelectorAll(kinds)].find((element) =>
    [element.textContent.trim(), element.getAttribute('aria-label')].includes(name) && element.checkVisibility());
}

/** Focuses a control, unless it still ignores clicks because of the previous one. */
function hold(name) {
  const element = control(name);
  if (element?.ariaDisabled === 'true') return false;
  (element?.control ?? element)?.focus();
  return Boolean(element);
}

/** The center of a control, or null while it is covered. */
function middle(name) {
  const element = control(name);
  if (!element) return null;
  element.scrollIntoView({ block: 'center' });
  const { x, y, width, height } = element.getBoundingClientRect();
  const at = { x: x + width / 2, y: y + height / 2 };
  return element.contains(document.elementFromPoint(at.x, at.y)) ? at : null;
}

/** The center of a control once it has stopped moving. While the page grows, a click could hit another element. */
async function place(name) {
  for (let before = null; ;) {
    const at = await until(name, () => middle(name));
    if (at.x === before?.x && at.y === before.y) return at;
    before = at;
    await new Promise((done) => requestAnimationFrame(() => setTimeout(done)));
  }
}

/** The elements that cause horizontal scrolling. */
function beside() {
  const { clientWidth, scrollWidth } = document.documentElement;
  if (scrollWidth <= clientWidth) return [];
  return [...document.querySelectorAll('body *')].filter((element) => element.getBoundingClientRect().right > clientWidth)
    .map((element) => `${element.tagName} ${element.getAttribute('class')}: ${element.textContent.slice(0, 40)}`);
}

/** The visible controls that stay covered even when scrolled into view. */
function unreachable() {
  return [...document.querySelectorAll('button, select, summary')].filter((element) => {
    if (!element.checkVisibility()) return false;
    element.scrollIntoView({ block: 'center', inline: 'center' });
    const { x, y, width, height } = element.getBoundingClientRect();
    const there = document.elementFromPoint(x + width / 2, y + height / 2);
    // A status message covers a control only for a few seconds.
    return !element.contains(there) && there?.id !== 'notice';
  }).map((element) => element.getAttribute('aria-label') ?? element.textContent);
}

/** The contrast ratio of the text to its background (WCAG 2.2). It is below 1 if the text is darker. */
function contrast() {
  const { backgroundColor, color } = getComputedStyle(document.body);
  const [ground, ink] = [backgroundColor, color].map((colour) => {
    const [red, green, blue] = colour.match(/[\d.]+/g).map((part) => {
      const share = part / 255;
      return share <= 0.04045 ? share / 12.92 : ((share + 0.055) / 1.055) ** 2.4;
    });
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue + 0.05;
  });
  return ink / ground;
}

/** Selects the first occurrence of `words` in the editor. */
function select(words) {
  const area = document.querySelector('textarea');
  const at = area ? area.value.indexOf(words) : -1;
  if (at < 0) return false;
  area.focus();
  area.setSelectionRange(at, at + words.length);
  return true;
}

/** The last failure on the wall: the stopwatch, and the cells of its row. */
function failure() {
  const row = document.querySelector('#page tbody tr');
  return [document.querySelector('.clock'), ...row.children].map((element) => element.textContent);
}

/** A Node object with no machine behind it. Its taint keeps pods away. */
const simulated = (name) => ({
  apiVersion: 'v1', kind: 'Node', metadata: { name }, spec: { taints: [{ key: 'simulated', effect: 'NoSchedule' }] },
  status: { conditions: [{ type: 'Ready', status: 'True', reason: 'Simulated', message: 'no machine runs this node' }] },
});

/** The text of a cluster's card on the overview. */
const cluster = (name) => [...document.querySelectorAll('.cluster')].find((card) => card.querySelector('a').textContent.startsWith(name)).textContent;

/** Chooses the entry of the cluster switcher that starts with `name`. */
function switchTo(name) {
  const switcher = document.querySelector('[aria-label="Cluster"]');
  switcher.value = [...switcher.options].find((option) => option.textContent.startsWith(name)).value;
  switcher.dispatchEvent(new Event('change'));
}

/** Starts more requests than a browser has connections, and returns how many end before one to the console itself. */
async function crowd() {
  const { get } = await api();
  let ended = 0;
  for (let at = 0; at < 12; at += 1) get(`/api?${at}`).catch(() => {}).then(() => { ended += 1; });
  await get('/console/health');
  return ended;
}

/** Whether the console accepts a WebSocket with these subprotocols. */
const accepts = (protocols) => new Promise((done) => {
  const socket = new WebSocket(`ws://${location.host}/`, protocols);
  socket.onopen = () => done(true);
  socket.onclose = () => done(false);
});

/** The console's API module. */
const api = () => import(new URL('/console/api.js', location.href));

async function simulate(count) {
  const { post } = await api();
  let made = 0;
  const some = async () => {
    while (made < count) {
      made += 1;
      await post('/api/v1/nodes', simulated(`simulated-${made}`));
    }
  };
  // A browser has six connections to one address.
  await Promise.all(Array.from({ length: 5 }, some));
}

/** The time from opening the wall until `count` machines are drawn, in ms. */
async function drawn(count) {
  const begun = performance.now();
  location.hash = '#/wall';
  await until(`${count} machines`, () => document.querySelectorAll('.machine').length >= count);
  await new Promise((done) => requestAnimationFrame(() => setTimeout(done)));
  return performance.now() - begun;
}

/** The time from creating a node until it appears on the page, in ms. */
async function timeToAdd(name) {
  const { post } = await api();
  const begun = performance.now();
  const seen = until(name, () => machine(name)).then(() => performance.now() - begun);
  await post('/api/v1/nodes', simulated(name));
  return seen;
}

/** Violates the content security policy without sending a request. */
function trespass() {
  return new Promise((done) => {
    addEventListener('securitypolicyviolation', () => done(true), { once: true });
    new Image().src = 'data:,';
  });
}

/** @type {() => string[]} The results of the search. */
const results = () => [...document.querySelectorAll('.results a')].map((link) => link.textContent);

/** @type {(selector: string) => string} */
const border = (selector) => getComputedStyle(document.querySelector(selector)).borderLeftColor;

/** @type {() => string[]} The cells of events, conditions and routes that cannot be read without scrolling sideways. */
const cutOff = () => [...document.querySelectorAll('section')]
  .filter((card) => /^(Events|Conditions|Routes)/.test(card.textContent))
  .flatMap((card) => [...card.querySelectorAll('th, td')])
  .filter((cell) => cell.getBoundingClientRect().right > innerWidth || cell.scrollWidth > cell.clientWidth)
  .map((cell) => cell.textContent);

/** @type {string[]} The bodies that the page has fetched since `recordResponses`. */
const responses = [];

function recordResponses() {
  const send = fetch;
  globalThis.fetch = async (...request) => {
    const response = await send(...request);
    responses.push(await response.clone().text());
    return response;
  };
}

/** @type {() => string[]} The parts of the wall that overlap, or end below a projector's screen. */
function offScreen() {
  scrollTo(0, 0);
  const parts = [...document.querySelectorAll('.wide, .traffic, .machine, .advice, .queue')].filter((part) => part.checkVisibility());
  const boxes = parts.map((part) => part.getBoundingClientRect());
  const overlap = (a, b) => a !== b && a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;

  return parts.filter((_, at) => boxes[at].bottom > PROJECTOR_HEIGHT || boxes.some((other) => overlap(boxes[at], other)))
    .map((part) => part.textContent.slice(0, 20));
}

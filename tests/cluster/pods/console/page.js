// What tests ask of a page. It is there before the page's own scripts.

const TIMEOUT_MS = 60_000;

/** What the page's policy has kept from it. */
const forbidden = [];
addEventListener('securitypolicyviolation', (event) => forbidden.push(`${event.violatedDirective}: ${event.blockedURI}`));

/** Looks at each change of the page until something is so, and gives what it is. Fails with what people see instead. */
function until(what, is) {
  return new Promise((done, fail) => {
    const observer = new MutationObserver(look);
    let trouble = '';
    const timer = setTimeout(() => {
      observer.disconnect();
      fail(new Error(`never: ${what}; there is ${trouble}\n${document.body.innerText}`));
    }, TIMEOUT_MS);
    function look() {
      let found = null;
      try {
        found = is();
      } catch (error) {
        // What it looks at is not there yet.
        trouble = error.message;
      }
      if (!found) return;
      observer.disconnect();
      clearTimeout(timer);
      done(found);
    }
    observer.observe(document, { subtree: true, childList: true, characterData: true, attributes: true });
    look();
  });
}

const shows = (words) => Boolean(document.getElementById('page')?.textContent.includes(words));
const machine = (name) => [...document.querySelectorAll('.machine')].find((panel) => panel.querySelector('a').textContent === name);
const logs = () => document.querySelector('[aria-label="Logs"]');
const terminal = () => [...document.querySelectorAll('.terminal > div')].map((part) => part.textContent).join('');
/** The rows of its screen, without those that have left it. */
const terminalRows = () => document.querySelectorAll('.terminal > div:nth-of-type(2) > div').length;

/** What people see under this name, and can use. */
function control(name) {
  return [...document.querySelectorAll('a, button, input, label, summary')].find((element) =>
    [element.textContent.trim(), element.getAttribute('aria-label')].includes(name) && element.checkVisibility());
}

/** Gives it the keyboard. */
function hold(name) {
  const element = control(name);
  (element?.control ?? element)?.focus();
  return Boolean(element);
}

/** Where to click it; null while something lies above it. */
function middle(name) {
  const element = control(name);
  if (!element) return null;
  element.scrollIntoView({ block: 'center' });
  const { x, y, width, height } = element.getBoundingClientRect();
  const at = { x: x + width / 2, y: y + height / 2 };
  return element.contains(document.elementFromPoint(at.x, at.y)) ? at : null;
}

/** Where to click it, as soon as it stands still: while the page grows, a click there would hit something else. */
async function place(name) {
  for (let before = null; ;) {
    const at = await until(name, () => middle(name));
    if (at.x === before?.x && at.y === before.y) return at;
    before = at;
    await new Promise((done) => requestAnimationFrame(() => setTimeout(done)));
  }
}

/** What makes people scroll sideways; empty where nothing does. */
function beside() {
  const { clientWidth, scrollWidth } = document.documentElement;
  if (scrollWidth <= clientWidth) return [];
  return [...document.querySelectorAll('body *')].filter((element) => element.getBoundingClientRect().right > clientWidth)
    .map((element) => `${element.tagName} ${element.getAttribute('class')}: ${element.textContent.slice(0, 40)}`);
}

/** What people see and cannot click, wherever they scroll to. */
function unreachable() {
  return [...document.querySelectorAll('button, select, summary')].filter((element) => {
    if (!element.checkVisibility()) return false;
    element.scrollIntoView({ block: 'center', inline: 'center' });
    const { x, y, width, height } = element.getBoundingClientRect();
    const there = document.elementFromPoint(x + width / 2, y + height / 2);
    // What is said above it goes away by itself.
    return !element.contains(there) && there?.id !== 'said';
  }).map((element) => element.getAttribute('aria-label') ?? element.textContent);
}

/** How much lighter the page's text is than its ground; below 1 where it is darker (WCAG 2.2, contrast ratio). */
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

/** Selects the first such words in what is being edited. */
function select(words) {
  const area = document.querySelector('textarea');
  const at = area ? area.value.indexOf(words) : -1;
  if (at < 0) return false;
  area.focus();
  area.setSelectionRange(at, at + words.length);
  return true;
}

/** The last death on the wall: the stopwatch, and the row of its figures. */
function death() {
  const row = document.querySelector('#page tbody tr');
  return [document.querySelector('.clock'), ...row.children].map((element) => element.textContent);
}

/** A machine that is an object alone, and takes no pods. */
const simulated = (name) => ({
  apiVersion: 'v1', kind: 'Node', metadata: { name }, spec: { taints: [{ key: 'simulated', effect: 'NoSchedule' }] },
  status: { conditions: [{ type: 'Ready', status: 'True', reason: 'Simulated', message: 'it is an object alone' }] },
});

/** The page's own way to the API. */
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

/** How long it takes from the choice of the wall until so many machines are on the screen, in ms. */
async function drawn(count) {
  const begun = performance.now();
  location.hash = '#/wall';
  await until(`${count} machines`, () => document.querySelectorAll('.machine').length >= count);
  await new Promise((done) => requestAnimationFrame(() => setTimeout(done)));
  return performance.now() - begun;
}

/** How long it takes from the moment when a machine is asked for until it is in the page, in ms. */
async function told(name) {
  const { post } = await api();
  const begun = performance.now();
  const seen = until(name, () => machine(name)).then(() => performance.now() - begun);
  await post('/api/v1/nodes', simulated(name));
  return seen;
}

/** Does what the policy forbids, and asks nobody for it. */
function trespass() {
  return new Promise((done) => {
    addEventListener('securitypolicyviolation', () => done(true), { once: true });
    new Image().src = 'data:,';
  });
}

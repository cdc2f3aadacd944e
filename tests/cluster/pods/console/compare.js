// Helpers that compare the pages with the commands. They are loaded after `page.js`, and use its helpers.

const texts = (selector) => [...document.querySelectorAll(selector)].filter((element) => element.checkVisibility())
  .map((element) => element.textContent);
const notice = () => document.getElementById('notice').textContent;
const namespaces = () => document.querySelector('select[aria-label="Namespace"]');
const refusals = () => texts('#page .forbidden').filter((words) => words.startsWith('Not permitted'));

/** The value beside this name in an object's summary. */
const fact = (name) => [...document.querySelectorAll('dt')].find((term) => term.textContent === name).nextElementSibling.textContent;

/** Replaces the text of a field, as pasting does. */
function enter(field, words) {
  field.focus();
  field.value = words;
  field.dispatchEvent(new Event('input', { bubbles: true }));
}

/** Checks and applies a text, and resolves to the page's lines. */
async function applyText(words) {
  enter(await until('the editor', () => document.querySelector('textarea')), words);
  for (const step of ['Check', 'Apply']) {
    control(step, 'button')?.click();
    await until(`the end of ${step}`, () => document.querySelector('.applied:not([aria-busy="true"]) > li')
      && !document.querySelector('#page [aria-disabled="true"]'));
  }
  return { done: texts('.applied > li:not(.trouble) > p:first-child'), errors: texts('.applied > li.trouble > p:first-child') };
}

/** How a list differs from kubectl's rows, which are null if it was refused. */
function differences(rows) {
  const shown = [...document.querySelectorAll('#page tbody tr:has(th)')].map((row) => [...row.children].map((cell) => cell.textContent));
  const count = document.querySelector('#page .count')?.textContent ?? '';
  if (rows === null) {
    return [refusals().length === 0 && 'no refusal', (shown.length > 0 || /\d/.test(count) || shows('None.')) && 'a figure'].filter(Boolean);
  }

  const found = rows.filter((words) => !shown.some((cells) => words.every((word) => cells.includes(word))))
    .map((words) => `${words[0]} lacks one of ${words}`);
  if (shown.length !== rows.length || count !== String(rows.length)) found.push(`${shown.length} rows, counted as ${count}`);
  return [...found, ...refusals()];
}

/** Resolves once a list equals kubectl's rows. */
const agrees = (rows) => until(`the rows ${JSON.stringify(rows)}`, () => {
  const found = differences(rows);
  if (found.length > 0) throw new Error(found.join('; '));
  return true;
});

/** Resolves once the wall has these figures, each as `[ready, all]`, or none and no verdict where one is null. */
const wallAgrees = ([pods, nodes]) => until(`the figures ${JSON.stringify([pods, nodes])}`, () => {
  const wall = document.querySelector('#page .wall').textContent;
  const has = (figure, words) => (figure ? wall.includes(`${figure.join('/')}${words}`) : !new RegExp(`\\d ?${words}`).test(wall));
  return has(pods, 'pods Ready') && has(nodes, 'machines up') && (refusals().length > 0) === !(pods && nodes)
    && (Boolean(pods) || !/All Ready(?! after)|no pods/.test(wall));
});

/** From now on, watches stay silent, and a forbidden list looks empty. */
function plantFaults() {
  const send = fetch;
  globalThis.fetch = async (path, options) => {
    if (path.includes('watch=1')) return new Response(new ReadableStream());
    const response = await send(path, options);
    return response.status === 403 ? Response.json({ columnDefinitions: [], rows: [], metadata: { resourceVersion: '1' } }) : response;
  };
}

/** Records the time between frames from now on, for `frameTimes()`. */
function timeFrames() {
  const times = [];
  const next = (before) => requestAnimationFrame((now) => {
    if (before) times.push(now - before);
    next(now);
  });
  next();
  globalThis.frameTimes = () => [0.5, 0.95, 1].map((share) => Math.round(times.toSorted((a, b) => a - b)[Math.floor(share * (times.length - 1))]));
}

Object.assign(globalThis, { agrees, applyText, fact, namespaces, notice, plantFaults, timeFrames, wallAgrees });

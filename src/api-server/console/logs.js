// Log views: one container's current or previous log, with search, and the combined logs of a workload.

import { get, lines, pathOf, POD, query } from "./api.js";
import { fill, h, text } from "./dom.js";
import { poll } from "./live.js";

/** The number of lines fetched at first, and the number kept. */
const TAIL_LINES = 1_000;
const KEPT_LINES = 10_000;
const RETRY_MS = 1_000;
/**
 * For combined logs: the lines fetched at first, the maximum number of containers, and the interval for finding new
 * ones.
 */
const TAIL_OF_MANY = 50;
const STREAMS_MAX = 30;
const POLL_MS = 2_000;
/** Matches terminal escape sequences (ECMA-48), which are stripped. */
const CONTROL_CODES = /\u001b(?:\[[0-?]*[ -/]*[@-~]|\][^\u0007]*\u0007|[@-Z\\-_])/g;

/** A searchable log view that follows the end unless the user has scrolled up. */
function paper(label) {
  const output = h('pre', { class: 'logs', tabindex: 0, 'aria-label': label });
  const search = h('input', { type: 'search', placeholder: 'Search', 'aria-label': 'Search the logs', oninput: () => {
    for (const line of output.children) line.hidden = !matches(line.textContent);
  } });
  const matches = (line) => search.value === '' || line.toLowerCase().includes(search.value.toLowerCase());

  function add(batch) {
    const atEnd = output.scrollTop + output.clientHeight >= output.scrollHeight - 40;
    output.append(...batch.slice(-KEPT_LINES).map((line) => {
      const clean = line.replace(CONTROL_CODES, '');
      return h('div', { hidden: !matches(clean) }, clean || ' ');
    }));
    while (output.childElementCount > KEPT_LINES) output.firstElementChild.remove();
    // Do not scroll if the user is reading earlier lines.
    if (atEnd) output.scrollTop = output.scrollHeight;
  }

  return { output, search, add };
}

/**
 * Follows a log, across container restarts, until the signal is aborted. `setStatus` receives the reason why no
 * lines arrive, or '' when they do.
 */
async function followLog(path, { tail = TAIL_LINES, ...parameters }, signal, add, setStatus) {
  let since = null;
  let hasBegun = false;
  while (!signal.aborted) {
    const from = since ? { sinceTime: since } : { tailLines: tail };
    try {
      for await (const batch of lines(path + query({ ...parameters, ...from }), { as: '*/*', signal })) {
        setStatus('');
        hasBegun = true;
        add(batch);
      }
      if (signal.aborted) return;
      setStatus(parameters.previous ? 'End of the log.' : 'The container is not running or its node is unreachable. New lines will appear when they arrive.');
      if (parameters.previous) return;
    } catch (error) {
      if (signal.aborted) return;
      setStatus(error.message);
      if (error.code === 403 || error.code === 404 || (error.code === 400 && parameters.previous)) return;
    }
    // If no line has arrived yet, the next attempt must fetch the tail again.
    if (hasBegun) since = new Date().toISOString();
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

/** The logs of a pod's containers. */
export function logs(pod, signal) {
  const { namespace, name } = pod.metadata;
  const all = ['containers', 'initContainers', 'ephemeralContainers'].flatMap((list) => pod.spec[list] ?? []).map((container) => container.name);
  const container = h('select', { 'aria-label': 'Container', onchange: begin }, all.map((name) => h('option', { value: name }, name)));
  const previous = h('input', { type: 'checkbox', onchange: begin });
  const times = h('input', { type: 'checkbox', onchange: begin });
  const { output, search, add } = paper('Logs');
  const state = h('p', { class: 'hint' });
  let round = new AbortController();
  signal.addEventListener('abort', () => round.abort());

  function begin() {
    round.abort();
    round = new AbortController();
    fill(output);
    text(state, '');
    const wanted = { container: container.value, previous: previous.checked, timestamps: times.checked, follow: !previous.checked };
    return followLog(`${pathOf(POD, namespace, name)}/log`, wanted, round.signal, add, (why) => text(state, why));
  }

  begin();
  return h('section', { class: 'card' },
    h('div', { class: 'row' }, h('h2', null, 'Logs'), container, h('label', null, previous, ' previous run'),
      h('label', null, times, ' timestamps'), search),
    output, state);
}

/**
 * The combined logs of all pods that match the selector, each line prefixed with its pod. Streams only while the card
 * is open.
 */
export function allLogs(namespace, labelSelector, signal) {
  const { output, search, add } = paper('Logs of all pods');
  const state = h('p', { class: 'hint' });
  let round = new AbortController();
  signal.addEventListener('abort', () => round.abort());
  const place = h('details', { class: 'card', ontoggle: begin }, h('summary', null, h('h2', null, 'Logs of all pods')),
    h('div', null, h('div', { class: 'row' }, search), output, state));

  function begin() {
    round.abort();
    if (!place.open) return;
    round = new AbortController();
    const { signal: ended } = round;
    const followed = new Set();
    fill(output);
    poll(POLL_MS, ended, async () => {
      const { items } = await get(pathOf(POD, namespace) + query({ labelSelector }), { signal: ended });
      const all = items.filter(({ status }) => status?.phase !== 'Pending').flatMap(({ metadata: { name, uid }, spec }) =>
        spec.containers.map((container, _, { length }) => ({ key: `${uid}/${container.name}`, name, container: container.name, length })));
      // The streams of deleted pods have already ended.
      for (const key of followed) if (!all.some((one) => one.key === key)) followed.delete(key);
      for (const { key, name, container, length } of all) {
        if (followed.has(key) || followed.size >= STREAMS_MAX) continue;
        followed.add(key);
        const who = length > 1 ? `${name}/${container}` : name;
        const addPrefixed = (batch) => add(batch.map((line) => `${who}  ${line}`));
        followLog(`${pathOf(POD, namespace, name)}/log`, { container, follow: true, tail: TAIL_OF_MANY }, ended, addPrefixed, () => {});
      }
      text(state, all.some(({ key }) => !followed.has(key)) ? `Showing logs from only ${STREAMS_MAX} containers.` : '');
    });
  }

  return place;
}

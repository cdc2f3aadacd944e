// Log views: one container's current or previous log, with search, and the combined logs of a workload.

import { isForbidden, lines, pathOf, POD, query } from "./api.js";
import { containersOf } from "./cells.js";
import { fill, h, text } from "./dom.js";
import { mirror, pause } from "./live.js";
import { lineOf, LogCursor } from "./log_cursor.js";
import { folded, noteOf, report } from "./slot.js";

/** The number of lines fetched at first, and the number kept. */
const TAIL_LINES = 1_000;
const KEPT_LINES = 10_000;
const RETRY_MS = 1_000;
/** For combined logs: the lines fetched at first, and the maximum number of containers. */
const TAIL_OF_MANY = 50;
const STREAMS_MAX = 30;
/** Matches terminal escape sequences (ECMA-48), which are stripped. */
const CONTROL_CODES = /\u001b(?:\[[0-?]*[ -/]*[@-~]|\][^\u0007]*\u0007|[@-Z\\-_])/g; // oxlint-disable-line no-control-regex

/** A searchable log view that follows the end unless the user has scrolled up. */
function paper(label) {
  const output = h('pre', { class: 'logs', tabindex: 0, 'aria-label': label });
  const search = h('input', { type: 'search', placeholder: 'Search', 'aria-label': 'Search the logs', oninput: () => {
    for (const line of output.children) line.hidden = !line.className && !matches(line.textContent);
  } });
  const matches = (line) => search.value === '' || line.toLowerCase().includes(search.value.toLowerCase());
  let frame = null;

  /** Keeps the end in view, unless the user is reading earlier lines. Measuring lays the log out, so it is done once a frame. */
  function followEnd() {
    if (frame !== null) return;
    const atEnd = output.scrollTop + output.clientHeight >= output.scrollHeight - 40;
    frame = requestAnimationFrame(() => {
      frame = null;
      if (atEnd) output.scrollTop = output.scrollHeight;
    });
  }

  /** Appends lines, and returns the last. A search never hides one that has a `style`. */
  function add(batch, style) {
    followEnd();
    output.append(...batch.slice(-KEPT_LINES).map((line) => {
      const clean = line.replace(CONTROL_CODES, '');
      return h('div', { class: style, hidden: !style && !matches(clean) }, clean || ' ');
    }));
    while (output.childElementCount > KEPT_LINES) output.firstElementChild.remove();
    return output.lastChild;
  }

  return { output, search, add };
}

/**
 * Follows a log, across broken streams and container restarts, until the signal is aborted or the pod is gone.
 * @param {string} path
 * @param {{container: string, tail?: number, previous?: boolean, hasTimes?: boolean, isGone?: () => boolean}} options
 * @param {AbortSignal} signal
 * @param {(lines: string[], style?: string) => HTMLElement} add
 * @param {(error: import('./slot.js').Failure) => void} failed receives the reason why no lines arrive
 */
async function followLog(path, { container, tail = TAIL_LINES, previous = false, hasTimes = false, isGone = () => false }, signal, add, failed) {
  const cursor = new LogCursor();
  const textOf = ({ stamp, words }) => (hasTimes ? `${stamp} ${words}` : words);
  /** The element of a line whose end has not arrived. The next stream repeats that line. */
  let partial = null;
  const unended = (rest) => {
    if (!lineOf(rest)) return;
    partial?.remove();
    partial = add([textOf(lineOf(rest))]);
  };

  while (!signal.aborted && !isGone()) {
    const sinceTime = cursor.resume();
    const parameters = { container, previous, follow: !previous, timestamps: true, sinceTime, tailLines: !sinceTime && tail };
    let reason = previous ? null : 'the container is not running or its node is unreachable. New lines will appear when they arrive.';
    try {
      for await (const batch of lines(path + query(parameters), { as: '*/*', signal, unended })) {
        signal.throwIfAborted();
        failed(null);
        const read = batch.map(lineOf);
        reason = batch[read.indexOf(null)] ?? reason;
        const { fresh, isAfterGap } = cursor.take(read.filter(Boolean));
        if (fresh.length === 0) continue;

        if (isAfterGap) add(['Lines may be missing here: the container restarted, or its log was rotated or cut off.'], 'gap');
        else partial?.remove();
        partial = null;
        add(fresh.map(textOf));
      }
      if (signal.aborted) return;
      failed(reason && new Error(reason));
      if (previous) return;
    } catch (error) {
      if (signal.aborted) return;
      failed(error);
      if (isForbidden(error) || (error.code === 400 && previous)) return;
      if (error.code === 404) break;
    }
    await pause(RETRY_MS);
  }
  if (!signal.aborted) add(['The pod is gone, and its last lines may be missing.'], 'gap');
}

/** @type {(subject: import('./subject.js').Subject, signal: AbortSignal, attributes: object) => HTMLSelectElement} */
export function containerChooser(subject, signal, attributes) {
  const select = h('select', attributes);
  // Ephemeral containers are added at the end.
  subject.each(signal, (pod) =>
    select.append(...containersOf(pod).slice(select.childElementCount).map(({ name }) => h('option', { value: name }, name))));
  return select;
}

/** @type {(subject: import('./subject.js').Subject, signal: AbortSignal) => HTMLElement} The logs of a pod's containers. */
export function logs(subject, signal) {
  const container = containerChooser(subject, signal, { 'aria-label': 'Container', onchange: begin });
  const previous = h('input', { type: 'checkbox', onchange: begin });
  const times = h('input', { type: 'checkbox', onchange: begin });
  const { output, search, add } = paper('Logs');
  const note = noteOf();
  let round = new AbortController();

  function begin() {
    round.abort();
    round = new AbortController();
    fill(output);
    report(note, null);
    const wanted = { container: container.value, previous: previous.checked, hasTimes: times.checked };
    followLog(`${subject.path}/log`, wanted, AbortSignal.any([signal, round.signal]), add, (error) => report(note, error));
  }

  begin();
  return h('section', { class: 'card' },
    h('div', { class: 'row' }, h('h2', null, 'Logs'), container, h('label', null, previous, ' previous run'),
      h('label', null, times, ' timestamps'), search),
    output, note);
}

/**
 * The combined logs of all pods that match the selector, each line prefixed with its pod.
 * @type {(namespace: string, labelSelector: string, signal: AbortSignal) => HTMLElement}
 */
export function allLogs(namespace, labelSelector, signal) {
  const { output, search, add } = paper('Logs of all pods');
  const limit = h('p', { class: 'hint' });
  const note = noteOf();
  const notes = h('div');

  return folded('Logs of all pods', signal, [h('div', { class: 'row' }, search), output, note, notes, limit], (whileOpen) => {
    /** The note of each followed container. */
    const followed = new Map();
    fill(output);
    mirror(pathOf(POD, namespace), { selector: { labelSelector }, signal: whileOpen }, ({ items, error }) => {
      report(note, error);
      const all = new Map((items ?? []).filter(({ status }) => status?.phase !== 'Pending').flatMap(({ metadata: { name, uid }, spec }) =>
        spec.containers.map(({ name: container }, _, { length }) => [`${uid}/${container}`, { name, container, who: length > 1 ? `${name}/${container}` : name }])));
      for (const key of followed.keys()) if (!all.has(key)) followed.delete(key);

      for (const [key, { name, container, who }] of all) {
        if (followed.has(key) || followed.size >= STREAMS_MAX) continue;
        const own = noteOf();
        followed.set(key, own);
        followLog(`${pathOf(POD, namespace, name)}/log`, { container, tail: TAIL_OF_MANY, isGone: () => followed.get(key) !== own }, whileOpen,
          (batch, style) => add(batch.map((line) => `${who}  ${line}`), style),
          (failure) => report(own, failure && { code: failure.code, message: `${who}: ${failure.message}` }));
      }
      fill(notes, [...followed.values()]);
      text(limit, all.size > followed.size ? `Showing logs from only ${STREAMS_MAX} containers.` : '');
    });
  });
}

// Shows machine failures: the running stopwatch and the list of recent failures, including those from before the wall
// was opened.

import { duration, fill, h, text } from "./dom.js";
import { keep, newest, others, recall } from "./past.js";

/** The label for each kind of failure. */
export const HOW = { kill: 'killed', stop: 'stopped', partition: 'partitioned', lost: 'lost' };
/** How often the stopwatch is updated when no changes arrive. */
const POLL_MS = 1_000;
const COLUMNS = ['Machine', 'Cause', 'Pods lost', 'Detected after', 'Replaced after', 'All Ready after', 'Requests failed', 'When'];

/**
 * Creates the stopwatch and the failure list. `requests` is the probe of the selected Service.
 *
 * In the result, `figure` and `list` are elements. `paint()` draws all changes, and `paintList()` only the list.
 * `hint(words)` sets the text shown until a machine fails. `tell(words)` announces text to screen readers. `areKnown()`
 * returns whether the list has entries.
 */
export function deaths(watch, requests, signal) {
  const clock = h('strong', { class: 'clock' }, '0.00 s');
  const story = h('span', null, 'No machine has failed since this page was opened.');
  const heard = h('span', { class: 'unseen', role: 'status' });
  const past = h('tbody');
  const list = h('section', { class: 'card', hidden: true }, h('h2', null, 'Machine failures'),
    h('div', { class: 'scroll' }, h('table', null,
      h('thead', null, h('tr', null, COLUMNS.map((name) => h('th', { scope: 'col' }, name)))),
      past)));
  let painted = '';
  let listed = '';
  let ticking = false;
  let looked = 0;
  let before = { cluster: '', deaths: [] };

  /** Draws the list. Each failure counts the requests that started before all pods were Ready again. */
  function paintList() {
    const now = watch.runs.map((run) => {
      // Store wall-clock time, because `performance.now()` is meaningless after this page closes.
      run.when ??= Date.now() - Math.round(performance.now() - run.at);
      return { ...run, ...requests.between(run.at, run.at + (run.ready ?? Infinity)), isOpen: run.ready === null && !run.gaveUp };
    });
    const rows = newest([...now, ...others(before.deaths, now)]).map((death) => {
      const time = (ms) => (ms !== null ? duration(ms) : death.isOpen ? '…' : '–');
      return [death.machine, HOW[death.how] ?? HOW.lost, death.lost ?? '–', time(death.noticed), time(death.replaced),
        death.gaveUp ? 'not within 5 minutes' : time(death.ready), !death.all || death.gaveUp ? '–' : `${death.failed} of ${death.all}`,
        new Date(death.when).toLocaleString()];
    });
    if (rows.join() === listed) return;
    listed = rows.join();
    keep(before.cluster, now);
    list.hidden = rows.length === 0;
    fill(past, rows.map((row) => h('tr', null, row.map((cell) => h('td', null, cell)))));
  }

  function paint() {
    const last = watch.runs[0];
    if (!last) {
      // The attempt to kill a machine failed, so reset the stopwatch.
      text(clock, '0.00 s');
      clock.classList.toggle('runs', false);
      painted = '';
      return;
    }
    const state = watch.runs.map((run) => [run.machine, run.how, run.noticed, run.replaced, run.ready, run.gaveUp].join()).join();
    if (state === painted) return;
    painted = state;
    paintList();
    const pods = `${last.lost || 'no'} ${last.lost === 1 ? 'pod' : 'pods'}`;
    const what = `${last.machine} was ${HOW[last.how]} with ${pods}`;
    clock.classList.toggle('runs', last.ready === null && !last.gaveUp);
    if (last.ready === null) {
      text(story, `${what}.`);
      text(heard, last.gaveUp ? `${what}. Not all pods were Ready again within 5 minutes.` : `${what}.`);
      if (!ticking) tick();
      return;
    }
    text(clock, duration(last.ready));
    text(story, `${what}. All pods are Ready again.`);
    text(heard, `${what}. All pods were Ready again after ${duration(last.ready)}.`);
  }

  function tick() {
    const run = watch.open()[0];
    ticking = Boolean(run) && !signal.aborted;
    if (!ticking) return;
    const now = performance.now();
    // Every change already updates the stopwatch. This only detects the timeout, so it can run rarely.
    if (now - looked > POLL_MS) {
      looked = now;
      watch.look(now);
    }
    text(clock, duration(now - run.at));
    if (run.ready !== null || run.gaveUp) paint();
    requestAnimationFrame(tick);
  }

  recall(signal).then((found) => {
    before = found;
    // Also store the failures that happened during the request.
    listed = '';
    paintList();
  });

  return {
    figure: h('div', { class: 'wide' }, clock, story, heard),
    list,
    paint,
    paintList,
    hint(words) {
      if (watch.runs.length === 0) text(story, words);
    },
    tell: (words) => text(heard, words),
    areKnown: () => !list.hidden,
  };
}

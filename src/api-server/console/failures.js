// Shows machine failures: the running stopwatch and the list of recent failures, including those from before the wall
// was opened.

import { duration, fill, h, text } from "./dom.js";
import { loadFailures, newest, others, storeFailures } from "./failure_history.js";
import { noteOf, report } from "./slot.js";

/** The label for each kind of failure. */
export const CAUSES = { kill: 'killed', unplug: 'unplugged', stop: 'stopped', partition: 'partitioned', lost: 'lost' };
/** How often the stopwatch is updated when no changes arrive. */
const POLL_MS = 1_000;
const COLUMNS = ['Machine', 'Cause', 'Pods lost', 'Detected after', 'Replaced after', 'All Ready after', 'Requests failed', 'When'];

/**
 * Creates the stopwatch and the failure list. `requests` counts the requests of the demo and the probe.
 *
 * In the result, `stopwatch` and `list` are elements. `paint()` draws all changes, and `paintList()` only the list.
 * `hint(words)` sets the text shown until a machine fails, and `outcome(words)` the text that follows a recovery.
 * `announce(words)` sends text to screen readers. `areKnown()` returns whether the list has entries. `load()` adds
 * the earlier failures. `deny(error)` says that failures cannot be timed, because machines or pods may not be read.
 */
export function failures(watch, requests, signal) {
  const clock = h('strong', { class: 'clock' }, '0.00 s');
  const caption = h('span', null, 'No machine has failed since this page was opened.');
  const liveRegion = h('span', { class: 'unseen', role: 'status' });
  const past = h('tbody');
  const [denial, unread] = [noteOf(), noteOf()];
  const stopwatch = h('div', { class: 'wide' }, clock, caption, liveRegion);
  const list = h('section', { class: 'card', hidden: true }, h('h2', null, 'Machine failures'), unread,
    h('div', { class: 'scroll' }, h('table', null,
      h('thead', null, h('tr', null, COLUMNS.map((name) => h('th', { scope: 'col' }, name)))),
      past)));
  let painted = '';
  let listed = null;
  let outcome = '';
  let ticking = false;
  let checkedAt = 0;
  let before = { cluster: '', failures: [] };

  /** Draws the list. Each failure counts the requests that started before all pods were Ready again. */
  function paintList() {
    const now = (denial.hidden ? watch.runs : []).map((run) => {
      // Store wall-clock time, because `performance.now()` is meaningless after this page closes.
      run.when ??= Date.now() - Math.round(performance.now() - run.at);
      return { ...run, ...requests.between(run.at, run.at + (run.ready ?? Infinity)), isOpen: run.ready === null && !run.gaveUp };
    });
    const rows = newest([...now, ...others(before.failures, now)]).map((failure) => {
      const time = (ms) => (ms !== null ? duration(ms) : failure.isOpen ? '…' : '–');
      return [failure.machine, CAUSES[failure.how] ?? CAUSES.lost, failure.lost ?? '–', time(failure.noticed), time(failure.replaced),
        failure.gaveUp ? 'not within 5 minutes' : time(failure.ready), !failure.all || failure.gaveUp ? '–' : `${failure.failed} of ${failure.all}`,
        new Date(failure.when).toLocaleString()];
    });
    if (rows.join() === listed) return;
    listed = rows.join();
    storeFailures(before.cluster, now);
    list.hidden = rows.length === 0 && unread.hidden;
    fill(past, rows.map((row) => h('tr', null, row.map((cell) => h('td', null, cell)))));
  }

  function paint() {
    // A failure that is still being timed comes before a later one that is over.
    const last = watch.open()[0] ?? watch.runs[0];
    if (!last) {
      // The attempt to kill a machine failed, so reset the stopwatch.
      text(clock, '0.00 s');
      clock.classList.toggle('runs', false);
      painted = '';
      return;
    }
    const pods = `${last.lost || 'no'} ${last.lost === 1 ? 'pod' : 'pods'}`;
    const what = `${last.machine} was ${CAUSES[last.how]} with ${pods}`;
    const result = last.lost === 0 ? 'There was nothing to replace.' : outcome;
    text(caption, last.ready === null && !last.gaveUp ? `${what}.` : `${what}. ${result}`);

    const state = watch.runs.map((run) => [run.machine, run.how, run.noticed, run.replaced, run.ready, run.gaveUp].join()).join();
    if (state === painted) return;
    painted = state;
    paintList();
    clock.classList.toggle('runs', last.ready === null && !last.gaveUp);
    if (last.ready === null) {
      text(liveRegion, last.gaveUp ? `${what}. Not all pods were Ready again within 5 minutes.` : `${what}.`);
      if (!ticking) tick();
      return;
    }
    text(clock, duration(last.ready));
    text(liveRegion, `${what}. All pods were Ready again after ${duration(last.ready)}.`);
  }

  function tick() {
    const run = watch.open()[0];
    ticking = Boolean(run) && !signal.aborted;
    if (!ticking) return;
    const now = performance.now();
    // Every change already updates the stopwatch. This only detects the timeout, so it can run rarely.
    if (now - checkedAt > POLL_MS) {
      checkedAt = now;
      watch.check(now);
    }
    text(clock, duration(now - run.at));
    if (run.ready !== null || run.gaveUp) paint();
    requestAnimationFrame(tick);
  }

  async function load() {
    before = await loadFailures(signal);
    // Also store the failures that happened during the request.
    listed = null;
    report(unread, before.error);
    paintList();
  }

  return {
    stopwatch,
    list,
    load,
    paint,
    paintList,
    deny(error) {
      if (denial.hidden === !error) return;
      fill(stopwatch, error ? denial : [clock, caption, liveRegion]);
      report(denial, error && { code: error.code, message: 'failures are timed from pods and machines.' });
    },
    hint(words) {
      if (watch.runs.length === 0) text(caption, words);
    },
    outcome(words) {
      outcome = words;
    },
    announce: (words) => text(liveRegion, words),
    areKnown: () => !list.hidden,
  };
}

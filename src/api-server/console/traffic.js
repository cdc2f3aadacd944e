// The wall's requests: the demo's counters, and a plot each for the demo and the probe.

import { duration, h, text } from "./dom.js";
import { CAUSES } from "./failures.js";
import { poll } from "./live.js";
import { plot } from "./plot.js";
import { probe } from "./probe.js";
import { Visits } from "./visits.js";

const PAINT_MS = 500;
/** The number of marks kept, beside those of machine failures. */
const MARKS_MAX = 20;
/** Equal events within this time share a mark, such as the restarts on a machine that has returned. */
const SAME_MS = 2_000;
/** The demo reports a failure up to this long after it sent the request: its timeout, and the publishing interval. */
const REPORTED_LATE_MS = 5_500;

/**
 * Returns `element`, with the counters and plots, and `selector`, which chooses the Service to probe.
 * @param {import('./stopwatch.js').Stopwatch} watch
 * @param {AbortSignal} signal
 */
export function traffic(watch, signal) {
  const visits = new Visits();
  const requests = probe(signal);
  const demoPlot = plot('Requests', visits);
  const probePlot = plot('Probe', requests);
  /** @type {import('./plot.js').Mark[]} Newest first. */
  let marks = [];

  const sent = h('strong');
  const failed = h('strong');
  const slowest = h('strong');
  const counters = h('section', { class: 'stats visits', 'aria-label': 'The requests of the demo', hidden: true },
    h('div', null, sent, h('span', null, 'requests sent')),
    h('div', null, failed, h('span', null, 'failed')),
    h('div', null, slowest, h('span', null, 'slowest request')));
  const element = h('div', { class: 'card traffic', hidden: true }, counters, demoPlot.element, probePlot.element);

  function paint() {
    demoPlot.element.hidden = counters.hidden;
    probePlot.element.hidden = !requests.isOn();
    element.hidden = counters.hidden && !requests.isOn();

    const now = performance.now();
    const faults = watch.runs.map(({ machine, how, at, ready, gaveUp }) =>
      ({ at, label: `${machine} ${CAUSES[how]}`, until: gaveUp ? at : Math.min(now, at + (ready ?? Infinity)) }));
    for (const one of [demoPlot, probePlot]) one.paint([...faults, ...marks], now);
  }

  poll(PAINT_MS, signal, paint);
  return {
    element,
    selector: requests.element,

    /** @type {(status: {requests?: {sent: number, failed: number, slowestMs: number}, requestsAtMs?: number}) => void} */
    status({ requests: totals, requestsAtMs = Date.now() }) {
      // Only the demo's cluster has totals.
      if (!totals) return;
      visits.add(totals, requestsAtMs, performance.now());
      text(sent, totals.sent);
      text(failed, totals.failed);
      failed.classList.toggle('trouble', totals.failed > 0);
      text(slowest, duration(totals.slowestMs));

      if (!counters.hidden) return;
      counters.hidden = false;
      paint();
    },

    /** @type {(label: string) => void} Marks the present moment. */
    mark(label) {
      const at = performance.now();
      if (marks.some((mark) => mark.label === label && at - mark.at < SAME_MS)) return;
      marks = [{ at, label }, ...marks].slice(0, MARKS_MAX);
    },

    /** @type {(from: number, to: number) => {all: number, failed: number}} The requests of both during a failure. */
    between(from, to) {
      const next = watch.runs.findLast((run) => run.at > to)?.at ?? Infinity;
      const lost = visits.between(from, Math.min(to + REPORTED_LATE_MS, next)).failed;
      const all = Math.max(lost, Math.round(visits.between(from, to).all));

      const probed = requests.between(from, to);
      return { all: probed.all + all, failed: probed.failed + lost };
    },
  };
}

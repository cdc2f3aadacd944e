// Plots the last minute of requests, one bar a second, with the faults marked.

import { fill, h, svg, text } from "./dom.js";

const BAR_MS = 1_000;
const BARS = 60;
const WINDOW_MS = BARS * BAR_MS;
/** The labels' baselines, the height of the tallest bar, and the least height of a failure, in percent. */
const LANES = [18, 39];
const TALLEST = 54;
const FAILED_MIN = 12;
/** The room for one letter of a label, in pixels. */
const LETTER = 8;

/**
 * @typedef {object} Source
 * @property {() => [number, number]} span the interval in which requests were counted
 * @property {(from: number, to: number) => {all: number, failed: number}} between
 *
 * @typedef {{at: number, label: string, until?: number}} Mark A machine's failure lasts `until` the recovery.
 */

/** @type {(source: Source, now: number) => {at: number, all: number, failed: number}[]} Only whole seconds get a bar. */
export function barsOf(source, now) {
  const [first, last] = source.span();
  const bars = [];
  for (let at = Math.ceil(Math.max(first, now - WINDOW_MS) / BAR_MS) * BAR_MS; at + BAR_MS <= last; at += BAR_MS) {
    bars.push({ at, ...source.between(at, at + BAR_MS) });
  }
  return bars;
}

/**
 * Gives each visible mark the first lane with room for its label, or -1. Earlier entries take precedence.
 * @type {(marks: Mark[], now: number, width: number) => (Mark & {lane: number})[]}
 */
export function placeMarks(marks, now, width) {
  const lanes = LANES.map(() => []);
  return marks.filter(({ at, until = at }) => until > now - WINDOW_MS).map((mark) => {
    // A label ends at its mark, because new marks appear at the right edge.
    const right = (1 - (now - mark.at) / WINDOW_MS) * width;
    const left = right - (mark.label.length + 1) * LETTER;
    const lane = left < 0 ? -1 : lanes.findIndex((taken) => taken.every(([from, to]) => right <= from || left >= to));
    lanes[lane]?.push([left, right]);
    return { ...mark, lane };
  });
}

/** @type {(title: string, source: Source) => {element: HTMLElement, paint: (marks: Mark[], now: number) => void}} */
export function plot(title, source) {
  const picture = svg('svg', { role: 'img' });
  const scale = h('span');
  const element = h('figure', { class: 'plot', hidden: true }, picture,
    h('figcaption', { class: 'axis' }, h('span', null, '1 min ago'), scale, h('span', null, 'now')));

  function paint(marks, now) {
    if (element.hidden) return;
    const bars = barsOf(source, now);
    const most = Math.max(1, ...bars.map(({ all }) => all));
    // A machine's failure is marked even if its label has no room.
    const placed = placeMarks(marks, now, element.clientWidth).filter(({ lane, until }) => lane >= 0 || until);

    const x = (at) => `${100 - (100 * (now - at)) / WINDOW_MS}%`;
    const box = (kind, at, ms, height) =>
      svg('rect', { class: kind, x: x(at), width: `${(100 * ms) / WINDOW_MS}%`, y: `${100 - height}%`, height: `${height}%` });
    const bar = (kind, at, count, least) =>
      count > 0 && box(kind, at, 0.85 * BAR_MS, Math.max(least, TALLEST * Math.min(1, count / most)));
    fill(picture,
      placed.map(({ at, until }) => until > at && box('recovery', at, until - at, 100)),
      bars.map(({ at, all, failed }) => [bar('sent', at, all, 0), bar('failed', at, failed, FAILED_MIN)]),
      placed.map(({ at }) => svg('line', { x1: x(at), x2: x(at), y1: 0, y2: '100%' })),
      placed.map(({ at, label, lane }) => lane >= 0 && svg('text', { x: x(at), dx: -4, y: `${LANES[lane]}%` }, label)));

    const failed = bars.reduce((sum, one) => sum + one.failed, 0);
    picture.setAttribute('aria-label', [`${title}: ${failed} failed in the last minute`, ...placed.map(({ label }) => label)].join('; '));
    text(scale, bars.length > 0 ? `${title}: up to ${Math.round(most)}/s, failed in red` : title);
  }

  return { element, paint };
}

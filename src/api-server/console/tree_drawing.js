// Draws the boxes and edges of a supervision tree. A box keeps its elements, so that a redraw loses no focus or click.

import { fill, h, refill, svg, text } from "./dom.js";
import { HEIGHT, nameOf } from "./tree_layout.js";
import { stateOf } from "./tree_table.js";

/**
 * @typedef {import('./tree_layout.js').Box} Box
 * @typedef {import('./tree_replay.js').Mark} Mark
 * @typedef {{layout: {boxes: Box[], width: number}, marks: Map<string, Mark>, chosen: string, isTarget: (box: Box) => boolean}} Picture
 * @typedef {{box: Box} & Record<string, HTMLElement>} Parts
 */

/** A larger budget is drawn to scale. */
const PIPS_MAX = 10;
/** A long name is shortened in the middle, because replicas differ only at the end. */
const SHORT_CHARS_MAX = 16;
const TAIL_CHARS = 5;

/**
 * @param {{press: (box: Box) => void, toggle: (box: Box) => void}} actions
 * @returns {{element: HTMLElement, draw: (picture: Picture) => void}}
 */
export function drawing(actions) {
  const edges = svg('svg', { 'aria-hidden': 'true' });
  const sheet = h('div', { class: 'tree-sheet', role: 'group', 'aria-label': 'The supervision tree' });
  const element = h('div', { class: 'tree-drawing' }, sheet);
  /** @type {Map<string, Parts>} */
  let drawn = new Map();
  let drawnWidth = 0;

  function draw({ layout: { boxes, width }, marks, chosen, isTarget }) {
    drawn = new Map(boxes.map((box) => [box.key, Object.assign(drawn.get(box.key) ?? partsOf(actions), { box })]));
    for (const [key, parts] of drawn) paint(parts, { mark: marks.get(key), isChosen: key === chosen, isTarget: isTarget(parts.box) });
    refill(sheet, [edges, ...[...drawn.values()].map((parts) => parts.frame)]);

    // Highlighted edges come last, so that they are on top.
    const weight = (box) => Number(marks.has(box.key) || Boolean(box.isOpen));
    edges.setAttribute('viewBox', `0 0 ${width} ${HEIGHT}`);
    fill(edges, boxes.filter((box) => box.from).sort((a, b) => weight(a) - weight(b)).map((box) => edgeTo(box, marks.get(box.key))));

    // The content security policy forbids styles in markup, but not those set from a script.
    Object.assign(sheet.style, { width: `${width}em`, height: `${HEIGHT}em` });
    if (drawnWidth > 0 && width > drawnWidth) element.scrollLeft = element.scrollWidth;
    drawnWidth = width;
  }

  return { element, draw };
}

/** @type {(actions: Parameters<typeof drawing>[0]) => Parts} */
function partsOf({ press, toggle }) {
  const parts = {
    head: h('span'), tail: h('span'), tag: h('span', { class: 'tree-tag' }), note: h('small'), budget: h('small'),
    pips: h('span', { class: 'tree-pips' }),
    handle: h('button', { type: 'button', class: 'tree-handle', onclick: () => toggle(parts.box) }),
  };
  parts.button = h('button', { type: 'button', class: 'tree-face', onclick: () => press(parts.box) },
    h('span', null, h('strong', null, parts.head, parts.tail), parts.tag), parts.note, parts.budget, parts.pips);
  parts.frame = h('div', { class: 'tree-box' }, parts.button, parts.handle);
  return parts;
}

/** @type {(parts: Parts, look: {mark?: Mark, isChosen: boolean, isTarget: boolean}) => void} */
function paint(parts, { mark, isChosen, isTarget }) {
  const { box, frame, button, handle, pips } = parts;
  const { kind, name, tag = '', note = '', budget = '', isDown = false } = describe(box);

  Object.assign(frame.style, { left: `${box.x}em`, top: `${box.y}em`, width: `${box.width}em`, height: `${box.height}em` });
  Object.assign(frame.dataset, { kind, key: box.key, mark: mark ?? '', open: Boolean(box.isOpen), down: isDown, target: isTarget });

  const cut = name.length > SHORT_CHARS_MAX ? -TAIL_CHARS : name.length;
  text(parts.head, name.slice(0, cut));
  text(parts.tail, name.slice(cut));
  text(parts.tag, mark ?? tag);
  text(parts.note, note);
  text(parts.budget, budget);

  button.title = [name, note, budget, mark ?? tag].filter(Boolean).join(', ');
  button.setAttribute('aria-label', `${isTarget ? 'Crash' : 'Show'} ${name}`);
  button.setAttribute('aria-current', String(box.machine ? box.isOpen : isChosen));

  handle.hidden = !box.children;
  handle.setAttribute('aria-label', `Children of ${name}`);
  handle.setAttribute('aria-expanded', String(Boolean(box.isOpen)));
  text(handle, box.children ?? '');

  const { left = 0, limit = 0 } = (box.isOpen && box.actor?.budget?.Limited) || {};
  const count = Math.min(limit, PIPS_MAX);
  fill(pips, Array.from({ length: count }, (_, at) => h('i', { 'data-spent': at * limit >= left * count })));
}

/** @type {(box: Box) => {kind: string, name: string, tag?: string, note?: string, budget?: string, isDown?: boolean}} */
function describe({ machine, more, actor, isOpen }) {
  if (more) return { kind: 'more', name: `${more.count} more` };
  if (machine?.error) return { kind: 'node', name: machine.name, note: 'no reply', isDown: true };
  if (machine) return { kind: 'node', name: machine.name, note: machine.isLeader ? 'leader' : '' };

  const isDown = actor.state !== 'Running';
  const restarts = actor.restarts > 0 ? `↻ ${actor.restarts}` : '';
  const common = { name: nameOf(actor.path), tag: isDown ? stateOf(actor.state).split(' ')[0] : restarts, isDown };
  if (actor.kind !== 'Supervisor') return { ...common, kind: 'worker' };

  const supervisor = { ...common, kind: 'supervisor', note: actor.type_name };
  if (!actor.budget) return supervisor;

  const limited = actor.budget.Limited;
  if (!isOpen) return { ...supervisor, note: `${actor.type_name} · ${limited ? `${limited.left} left` : 'no limit'}` };
  return { ...supervisor, budget: limited ? `${limited.left} of ${limited.limit} restarts left` : 'unlimited restarts' };
}

/** @type {(box: Box, mark?: Mark) => SVGElement} */
function edgeTo({ from, x, y, height, isOpen }, mark) {
  const startX = from.x + from.width;
  const startY = from.y + from.height / 2;
  const endY = y + height / 2;
  const trunk = startX + (x - startX) * 0.62;
  const radius = Math.min(0.6, Math.abs(endY - startY) / 2);
  const turn = Math.sign(endY - startY) * radius;

  const d = `M${startX} ${startY}H${trunk - radius}q${radius} 0 ${radius} ${turn}V${endY - turn}q0 ${turn} ${radius} ${turn}H${x}`;
  return svg('path', { d, 'data-open': String(Boolean(isOpen)), 'data-mark': mark ?? '' });
}

// Folds a supervision tree to a screenful, and places its boxes. Pure; all lengths are in em.
//
// One branch is open. The first column has the nodes, and each further one the children of the open box before it.

/**
 * @typedef {string | Record<string, any>} Exit
 * @typedef {'Unlimited' | {Limited: {left: number, limit: number, period_ms: number}}} Budget
 * @typedef {{number: number, ago_ms: number, supervisor: string, child: string, exit: Exit, siblings: string[], gave_up: boolean}} Decision
 * @typedef {{path: string, kind: string, type_name: string, state: string | object, id: ?number, restarts: number, uptime_ms: number,
 *   budget?: Budget, decisions?: Decision[], firstId?: ?number}} Actor A row of `/phalanx/v1/tree`, and the first id seen there.
 * @typedef {{name: string, isLeader: boolean, error: ?string}} Machine
 * @typedef {{key: string, height: number, isOpen?: boolean, machine?: Machine, actor?: Actor, children?: number,
 *   more?: {count: number, column: string, page: number}}} Item A node, an actor, or the rest of a long column.
 * @typedef {Item & {x: number, y: number, width: number, from?: Box}} Box
 */

export const HEIGHT = 30;
const WIDTH = 77;
const MACHINE_WIDTH = 6;
const BOX_WIDTH_MIN = 11.6;
const BOX_WIDTH_MAX = 14.5;
const COLUMN_GAP_MIN = 2.4;
/** Fewer columns of actors are not spread out, so that boxes stay in place when a branch exits. */
const COLUMNS_MIN = 4;
const ONE_LINE = 1.75;
const TWO_LINES = 2.8;
const THREE_LINES = 4.4;
const ROW_GAP_MIN = 0.2;
const ROW_GAP_MAX = 1.2;
/** The name of the first column. No path starts with a slash. */
const MACHINES = '/';

/** @type {(path: string) => string} */
export const parentOf = (path) => path.slice(0, Math.max(0, path.lastIndexOf('/')));

/** @type {(path: string) => string} */
export const nameOf = (path) => path.slice(path.lastIndexOf('/') + 1);

/** @type {(path: string, top: string) => boolean} */
export const isWithin = (path, top) => path === top || path.startsWith(`${top}/`);

/**
 * @param {{machines: Machine[], node: string, actors: Map<string, Actor>, branch: string, pages: Map<string, number>}} view
 *   `pages` has the pages that the user has turned to, by column.
 * @returns {{boxes: Box[], width: number}}
 */
export function layOut({ machines, node, actors, branch, pages }) {
  const families = familiesOf(actors);
  const nodes = machines.map((machine) => ({ key: MACHINES + machine.name, machine, height: TWO_LINES, isOpen: machine.name === node }));
  const columns = [fold(nodes, MACHINES, pages)];

  let parent = columns[0].some((item) => item.isOpen) ? '' : undefined;
  while (families.has(parent)) {
    const family = families.get(parent);
    const items = family.map((actor) => {
      const isOpen = isWithin(branch, actor.path) || (family.length === 1 && !branch.startsWith(`${parent}/`));
      return { key: actor.path, actor, isOpen, height: heightOf(actor, isOpen), children: families.get(actor.path)?.length ?? 0 };
    });
    columns.push(fold(items, parent, pages));
    parent = columns.at(-1).find((item) => item.isOpen)?.key;
  }
  return place(columns);
}

/** @type {(actor: Actor, isOpen: boolean) => number} */
function heightOf(actor, isOpen) {
  if (actor.kind !== 'Supervisor') return ONE_LINE;
  return isOpen && actor.budget ? THREE_LINES : TWO_LINES;
}

/** @type {(actors: Map<string, Actor>) => Map<string, Actor[]>} The children of each path. */
function familiesOf(actors) {
  const families = new Map();
  for (const actor of actors.values()) {
    const parent = parentOf(actor.path);
    if (!families.has(parent)) families.set(parent, []);
    families.get(parent).push(actor);
  }

  for (const [parent, family] of families) {
    // Ids increase with each start, so they give the order of `rest_for_one`, except in the middle of a restart.
    const isSettled = family.every((actor) => actor.id);
    const rank = (actor) => (isSettled ? actor.id : actor.firstId ?? Infinity);
    const isOrdered = actors.get(parent)?.type_name === 'rest_for_one';
    family.sort((a, b) => (isOrdered && rank(a) - rank(b)) || (a.path < b.path ? -1 : 1));
  }
  return families;
}

/** @type {(items: Item[], gap: number) => number} */
const extent = (items, gap) => items.reduce((sum, item) => sum + item.height + gap, -gap);

/** @type {(value: number, min: number, max: number) => number} */
const clamp = (value, min, max) => Math.max(min, Math.min(max, value));

/** @type {(items: Item[], column: string, turned: Map<string, number>) => Item[]} One page, by default the open item's. */
function fold(items, column, turned) {
  if (extent(items, ROW_GAP_MIN) <= HEIGHT) return items;

  const pages = [[]];
  for (const item of items) {
    if (extent([...pages.at(-1), item], ROW_GAP_MIN) > HEIGHT - ONE_LINE - ROW_GAP_MIN) pages.push([]);
    pages.at(-1).push(item);
  }

  const open = Math.max(0, pages.findIndex((page) => page.some((item) => item.isOpen)));
  const at = (turned.get(column) ?? open) % pages.length;
  const more = { count: items.length - pages[at].length, column, page: at + 1 };
  return [...pages[at], { key: `//${column}`, height: ONE_LINE, more }];
}

/** @type {(columns: Item[][]) => {boxes: Box[], width: number}} */
function place(columns) {
  // One em is left for the last column's buttons, which overhang.
  const share = (WIDTH - MACHINE_WIDTH - 1) / Math.max(COLUMNS_MIN, columns.length - 1);
  const boxWidth = clamp(share - COLUMN_GAP_MIN, BOX_WIDTH_MIN, BOX_WIDTH_MAX);
  const columnGap = Math.max(share - boxWidth, COLUMN_GAP_MIN);

  const boxes = [];
  let x = 0;
  for (const items of columns) {
    const from = boxes.findLast((box) => box.isOpen);
    const width = from ? boxWidth : MACHINE_WIDTH;
    const gap = clamp((HEIGHT - extent(items, 0)) / items.length, ROW_GAP_MIN, ROW_GAP_MAX);

    let y = (HEIGHT - extent(items, gap)) / 2;
    for (const item of items) {
      boxes.push({ ...item, x, y, width, from });
      y += item.height + gap;
    }
    x += width + columnGap;
  }
  return { boxes, width: Math.max(WIDTH, x - columnGap + 1) };
}

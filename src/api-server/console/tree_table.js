// The supervision trees as tables: every actor on every machine, with its restarts, queue length and last exit.

import { duration, fill, h, text } from "./dom.js";

/** @typedef {import('./tree_layout.js').Actor} Actor */

const COLUMNS = ['Actor', 'State', 'Uptime', 'Restarts', 'Queued', 'Handled', 'Last exit'];

/** Formats an exit reason: its name, and its details if it has any. */
export function exitOf(exit) {
  if (!exit) return '';
  if (typeof exit === 'string') return exit;
  const [[name, more]] = Object.entries(exit);
  if (typeof more === 'string') return `${name}: ${more}`;
  return [name, more?.child, more?.message ?? exitOf(more?.last ?? more?.reason), more?.location].filter(Boolean).join(': ');
}

export const stateOf = (state) => (typeof state === 'string' ? state.toLowerCase() : `restarting in ${duration(Object.values(state)[0].in_ms)}`);

/** @type {(node: string, path: string) => string} The page that draws a branch. */
export const treePageOf = (node, path) => `#/tree/${[node, ...path.split('/')].map(encodeURIComponent).join('/')}`;

/** @type {(actor: Actor) => (string | number)[]} The cells after the actor's name. */
const cellsOf = (actor) => [stateOf(actor.state), actor.uptime_ms ? duration(actor.uptime_ms) : '', actor.restarts,
  `${actor.queue_len}${actor.queue_max ? `/${actor.queue_max}` : ''}`, actor.messages, exitOf(actor.last_exit)];

/** @type {(actor: Actor) => string} An actor's row as one line. */
export function factsOf(actor) {
  const cells = cellsOf(actor).map((cell, at) => cell !== '' && `${COLUMNS[at + 1]}: ${cell}`);
  const limited = actor.budget?.Limited;
  return [actor.path, ...cells, limited && `Limit: ${limited.limit} restarts in ${limited.period_ms / 1000} s`].filter(Boolean).join(' · ');
}

/** Sorts actors so that each follows its supervisor. */
export function inOrder(actors) {
  const key = new Map(actors.map((actor) => [actor, actor.path.replaceAll('/', '\u0001')]));
  return [...actors].sort((a, b) => (key.get(a) < key.get(b) ? -1 : 1));
}

/** @returns {{element: HTMLElement, update: (nodes: {node: string, error: ?string, actors?: Actor[]}[]) => void}} */
export function tables() {
  const machines = new Map();
  const filter = h('input', { type: 'search', placeholder: 'Path, such as agent/pods', 'aria-label': 'Filter by path', oninput: () => draw() });
  const troubled = h('input', { type: 'checkbox', onchange: () => draw() });
  const board = h('div', { class: 'stack' });
  const element = h('div', { class: 'stack', hidden: true }, h('div', { class: 'row' }, h('h2', null, 'All actors'), filter,
    h('label', null, troubled, ' only actors that restarted, have queued messages or are not running')), board);

  const isTroubled = (actor) => actor.restarts > 0 || actor.queue_len > 0 || actor.state !== 'Running';

  function draw() {
    for (const machine of machines.values()) {
      const found = machine.actors.filter((actor) => actor.path.includes(filter.value) && (!troubled.checked || isTroubled(actor)));
      const restarts = machine.actors.reduce((sum, actor) => sum + actor.restarts, 0);
      text(machine.count, machine.error ?? `${machine.actors.length} actors, ${restarts} restarts`);
      machine.count.className = machine.error ? 'trouble' : 'count';
      // Do not draw collapsed machines.
      if (!machine.details.open) continue;
      const whole = filter.value !== '' || troubled.checked;
      fill(machine.body, found.map((actor) => {
        const parts = actor.path.split('/');
        const name = h('th', { scope: 'row', title: actor.type_name }, whole ? actor.path : parts.at(-1));
        // The content security policy forbids styles in markup, but not those set from a script.
        if (!whole) name.style.paddingInlineStart = `${parts.length}em`;
        return h('tr', { class: isTroubled(actor) && 'noted' }, name, cellsOf(actor).map((cell) => h('td', null, cell)));
      }));
    }
  }

  function update(nodes) {
    element.hidden = false;
    for (const { node, error, actors } of nodes) {
      if (!machines.has(node)) {
        const count = h('span', { class: 'count' });
        const body = h('tbody');
        const details = h('details', { class: 'card', open: machines.size === 0, ontoggle: () => draw() },
          h('summary', null, h('h2', null, node, ' ', count)),
          h('div', { class: 'scroll' }, h('table', null,
            h('thead', null, h('tr', null, COLUMNS.map((name) => h('th', { scope: 'col' }, name)))), body)));
        machines.set(node, { count, body, details });
        board.append(details);
      }
      Object.assign(machines.get(node), { error, actors: inOrder(actors ?? []) });
    }
    draw();
  }

  return { element, update };
}

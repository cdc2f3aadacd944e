// The live supervision tree of the whole cluster: every actor on every machine, with its restarts, queue length and
// last exit.

import { get } from "./api.js";
import { duration, fill, h, text } from "./dom.js";
import { poll } from "./live.js";
import { shards } from "./shards.js";

const REFRESH_MS = 2_000;
/** After a response, wait this many times its duration. With 1,000 machines the response is very large. */
const REST = 5;
const COLUMNS = ['Actor', 'State', 'Uptime', 'Restarts', 'Queued', 'Handled', 'Last exit'];

/** Formats an exit reason: its name, and its details if it has any. */
export function exitOf(exit) {
  if (!exit) return '';
  if (typeof exit === 'string') return exit;
  const [[name, more]] = Object.entries(exit);
  if (typeof more === 'string') return `${name}: ${more}`;
  return [name, more?.child, more?.message ?? exitOf(more?.last ?? more?.reason), more?.location].filter(Boolean).join(': ');
}

const stateOf = (state) => (typeof state === 'string' ? state.toLowerCase() : `restarting in ${duration(Object.values(state)[0].in_ms)}`);

/** Sorts actors so that each follows its supervisor. */
export function inOrder(actors) {
  const key = new Map(actors.map((actor) => [actor, actor.path.replaceAll('/', '\u0001')]));
  return [...actors].sort((a, b) => (key.get(a) < key.get(b) ? -1 : 1));
}

export async function tree(place, signal) {
  const machines = new Map();
  const filter = h('input', { type: 'search', placeholder: 'Path, such as agent/pods', 'aria-label': 'Filter by path', oninput: () => draw() });
  const troubled = h('input', { type: 'checkbox', onchange: () => draw() });
  const board = h('div', { class: 'stack' });
  fill(place, h('div', { class: 'row' }, h('h1', null, 'Supervision'), filter,
    h('label', null, troubled, ' only actors that restarted, have queued messages or are not running')),
  h('p', { class: 'hint' }, 'The components of each machine are actors. When an actor fails, its supervisor restarts it.'),
  shards(signal), board);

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
        return h('tr', { class: isTroubled(actor) && 'noted' }, name,
          [stateOf(actor.state), actor.uptime_ms ? duration(actor.uptime_ms) : '', actor.restarts,
          `${actor.queue_len}${actor.queue_max ? `/${actor.queue_max}` : ''}`, actor.messages,
            exitOf(actor.last_exit)].map((cell) => h('td', null, cell)));
      }));
    }
  }

  let next = 0;
  await poll(REFRESH_MS, signal, async () => {
    const begun = performance.now();
    if (begun < next) return;
    let answer;
    try {
      answer = await get('/phalanx/v1/tree', { signal });
    } catch (error) {
      const why = error.code === 404 ? 'Only Phalanx clusters have a supervision tree.' : error.message;
      if (machines.size === 0) fill(board, h('p', { class: 'trouble', role: 'alert' }, why));
      throw error;
    }
    next = performance.now() + REST * (performance.now() - begun);
    if (machines.size === 0) fill(board);
    for (const { node, error, actors } of answer.nodes ?? []) {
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
  });
}

// The actors of embedding programs: where their shards are, and which of them are stuck. It never requests keys.

import { get } from "./api.js";
import { duration, h } from "./dom.js";
import { poll } from "./live.js";
import { card, slot } from "./slot.js";

const REFRESH_MS = 2_000;
const COLUMNS = ['Name', 'Placement', 'Shards', 'Instances', 'Unanswered calls', 'Shards by node'];

function row({ name, placement, shards, unassigned, instances, unanswered, nodes }) {
  const byNode = Object.entries(nodes).map(([node, numbers]) => `${node}: ${numbers.length}`).join(', ');
  const count = unassigned > 0 ? `${shards}, ${unassigned} without a node` : shards;
  return h('tr', { class: unassigned > 0 && 'noted' }, h('th', { scope: 'row' }, name),
    [placement, count, instances, unanswered, byNode].map((cell) => h('td', null, cell)));
}

function problems({ node, error, problem, stuck = [] }) {
  const lines = [error, problem, ...stuck.map((actor) => `${actor.description} (${duration(actor.forMs)})`)];
  return lines.filter(Boolean).map((line) => h('p', { class: 'trouble' }, `${node}: ${line}`));
}

/** Returns a card that stays hidden if the cluster has no actors. */
export function shards(signal) {
  const shown = slot('Shards');
  poll(REFRESH_MS, signal, async () => {
    // Only Phalanx has this route.
    const answer = await get('/phalanx/v1/actors', { signal }).catch((error) => (error.code === 404 ? null : Promise.reject(error)));
    shown.show(answer?.names.length > 0 && card('Shards', answer.nodes.map(problems), h('div', { class: 'scroll' }, h('table', null,
      h('thead', null, h('tr', null, COLUMNS.map((name) => h('th', { scope: 'col' }, name)))),
      h('tbody', null, answer.names.map(row))))));
  }, shown.failed);
  return shown.element;
}

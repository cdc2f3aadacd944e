// The actors of embedding programs: where their shards are, and which of them are stuck. It never requests keys.

import { get } from "./api.js";
import { duration, fill, h } from "./dom.js";
import { poll } from "./live.js";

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

/** Returns a card that stays hidden unless the cluster has actors and the user may see them. */
export function shards(signal) {
  const card = h('section', { class: 'card', hidden: true });
  const refused = new AbortController();
  const title = h('h2', null, 'Shards');

  poll(REFRESH_MS, AbortSignal.any([signal, refused.signal]), async () => {
    let answer;
    try {
      answer = await get('/phalanx/v1/actors', { signal });
    } catch (error) {
      if ([403, 404].includes(error.code)) refused.abort();
      fill(card, title, h('p', { class: 'trouble', role: 'alert' }, error.message));
      throw error;
    }

    card.hidden = answer.names.length === 0;
    fill(card, title, answer.nodes.map(problems), h('div', { class: 'scroll' }, h('table', null,
      h('thead', null, h('tr', null, COLUMNS.map((name) => h('th', { scope: 'col' }, name)))),
      h('tbody', null, answer.names.map(row)))));
  });
  return card;
}

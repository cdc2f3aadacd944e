// The overview of all clusters of `phalanx console`, and the switcher. Each cluster has its own URL, and switching
// loads that URL, so nothing of one cluster's page survives into another's.

import { context, getHealth } from "./api.js";
import { fill, h, text } from "./dom.js";
import { poll } from "./live.js";
import { noteOf, report } from "./slot.js";

const POLL_MS = 500;

const addressOf = (name) => `?${new URLSearchParams({ context: name })}`;

/** The menu of clusters. It keeps the kind of page, but not the object, which belongs to one cluster. */
export function switcher(contexts) {
  const select = h('select', { 'aria-label': 'Cluster', class: 'switcher', onchange: () => {
    const chosen = contexts[select.value];
    // The back button may restore this page as it is now.
    select.value = here;
    const page = /^#\/\w+$/.test(location.hash) ? location.hash : '';
    location.assign(chosen ? addressOf(chosen.name) + page : location.pathname);
  } }, h('option', { value: '-1' }, 'All clusters'),
  contexts.map(({ name }, at) => h('option', { value: String(at) }, name)));
  const here = String(contexts.findIndex(({ name }) => name === context));
  select.value = here;
  return select;
}

/** A cluster's card, and a function that shows its health. */
function card({ name, aliases, server, user }) {
  const [state, facts, notes] = [h('strong', { class: 'state' }), h('p'), h('div')];
  const element = h('section', { class: 'card cluster' },
    h('div', { class: 'row' }, h('h2', null, h('a', { href: addressOf(name) }, name)), state),
    facts, notes,
    h('p', { class: 'hint' }, [server, user].filter(Boolean).join(' as '),
      aliases.length > 0 && `\nAlso ${aliases.join(', ')}`));
  let shown = '';
  return { element, show(health) {
    if (shown === JSON.stringify(health)) return;
    shown = JSON.stringify(health);
    const { nodes, leader, version, problems = [], advice = [] } = health;
    element.dataset.state = health.state;
    text(state, health.state);
    const known = [nodes && `${nodes.ready}/${nodes.all} nodes Ready`, leader && `leader ${leader}`, version];
    text(facts, known.filter(Boolean).join(' · '));
    fill(notes, problems.map((line) => h('p', { class: 'trouble' }, line)),
      advice.map((line) => h('p', { class: 'hint' }, line)));
  } };
}

export function overview(place, signal, contexts) {
  const cards = new Map(contexts.map((one) => [one.name, card(one)]));
  const note = noteOf();
  fill(place, h('h1', null, 'Clusters'), note,
    h('div', { class: 'clusters' }, [...cards.values()].map(({ element }) => element)));
  poll(POLL_MS, signal, async () => {
    for (const { name, health } of await getHealth(signal)) cards.get(name)?.show(health);
  }, (error) => {
    report(note, error);
    // A stale state must not look current.
    if (error) for (const one of cards.values()) one.show({ state: 'Unknown' });
  });
}

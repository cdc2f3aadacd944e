// The page that finds objects of any kind. It reads their names once, so typing sends no request.

import { discover, get, listPageOf, namespace, pageOf, staleGroups } from "./api.js";
import { Catalog, FORBIDDEN } from "./catalog.js";
import { ago, fill, h, renew, text } from "./dom.js";

const SHOWN = 100;
/** Pages that arrive within this interval are drawn together. */
const DRAW_MS = 100;
const REQUEST_TIMEOUT_MS = 15_000;
/** Unlike `accept.table`, this does not let a server fall back to whole objects. */
const ONLY_TABLE = 'application/json;as=Table;v=v1;g=meta.k8s.io';
/** These only repeat the names of other objects. */
const SKIPPED = ['/events', 'events.k8s.io/events', 'metrics.k8s.io/pods', 'metrics.k8s.io/nodes'];

/**
 * Whether a key press opens the search. In a text field or a terminal, a slash is text.
 * @param {KeyboardEvent} event
 * @returns {boolean}
 */
export function isSearchKey({ key, ctrlKey, altKey, metaKey, target }) {
  // Some layouts type the slash with AltGr, which is reported as Control and Alt.
  if (key !== '/' || metaKey || ctrlKey !== altKey) return false;
  return !target.closest?.('input:not([type="checkbox"]), textarea, dialog, .terminal');
}

/**
 * @param {HTMLElement} place
 * @param {AbortSignal} signal
 * @param {string} [words] the query in the URL
 * @returns {Promise<void>}
 */
export async function search(place, signal, words = '') {
  const read = (path) => get(path, { as: ONLY_TABLE, signal: AbortSignal.any([signal, AbortSignal.timeout(REQUEST_TIMEOUT_MS)]) });
  const catalog = new Catalog(namespace(), read);
  const scope = namespace() ? `(namespace ${namespace()}, and cluster-scoped)` : 'in all namespaces';
  let isLoading = true;
  let timer = null;

  const status = h('p', { class: 'hint', role: 'status' });
  const gaps = h('div');
  const results = h('div');
  const input = h('input', {
    type: 'search', id: 'search', value: words, placeholder: 'Name, kind or namespace', 'aria-label': 'Search all kinds',
    autocomplete: 'off', autocapitalize: 'none', spellcheck: 'false',
    oninput: () => {
      draw();
      // Back returns to these results.
      history.replaceState(null, '', `#/search/${encodeURIComponent(input.value)}`);
    },
  });
  const onkeydown = (event) => navigate(event, [input, ...results.querySelectorAll('a')]);
  place.append(h('section', { class: 'card', role: 'search', onkeydown }, h('h1', null, 'Search'), input, status, gaps, results));
  input.focus();

  function draw() {
    clearTimeout(timer);
    timer = null;

    const { first, count } = catalog.find(input.value, SHOWN);
    renew(results, h('ul', { class: 'results' }, first.map(resultOf)));

    const matches = input.value.trim() && `Found ${count || 'none'} among `;
    const cut = count > SHOWN ? ` The first ${SHOWN} are shown.` : '';
    text(status, isLoading ? 'Searching …' : `${matches}${catalog.entries.length} objects ${scope}.${cut} Events are not searched.`);
  }

  draw();
  try {
    const kinds = (await discover(true)).filter(({ group, plural, verbs }) => verbs.includes('list') && !SKIPPED.includes(`${group}/${plural}`));
    await catalog.load(kinds, signal, () => { timer ??= setTimeout(draw, DRAW_MS); });
    fill(gaps, h('p', { class: 'hint' }, 'Names are not watched. Time since they were read: ', ago(Date.now())), gapsOf(catalog.gaps),
      staleGroups().length > 0 && h('p', { class: 'gaps' }, `Not searched, because their API is unavailable: ${staleGroups().join(', ')}`));
  } finally {
    isLoading = false;
    draw();
  }
}

/**
 * The arrow keys move between the field and the results, Enter opens the first result, and Escape returns to the field.
 * @param {KeyboardEvent} event
 * @param {HTMLElement[]} stops the field, and then the results
 */
function navigate(event, stops) {
  const at = stops.indexOf(event.target);
  if (at < 0 || event.isComposing) return;
  if (event.key === 'Enter' && at === 0) stops[1]?.click();

  const next = stops[{ ArrowDown: at + 1, ArrowUp: at - 1, Escape: 0 }[event.key]];
  if (!next || next === event.target) return;
  event.preventDefault();
  next.focus();
}

/**
 * @param {import('./catalog.js').Entry} entry
 * @returns {HTMLElement}
 */
function resultOf({ kind, namespace: space, name }) {
  return h('li', null, h('a', { href: pageOf(kind, space, name), title: kind.group || null },
    h('strong', null, name), ' ', h('span', { class: 'hint' }, kind.kind, space && ` in ${space}`)));
}

/**
 * Lists the kinds whose objects may be missing from the results, by reason.
 * @param {import('./catalog.js').Gap[]} gaps
 * @returns {HTMLElement | null}
 */
function gapsOf(gaps) {
  if (gaps.length === 0) return null;

  const reasons = [...new Set(gaps.map(({ reason }) => reason))];
  const links = (wanted) => gaps.filter(({ reason }) => reason === wanted).sort((a, b) => a.kind.kind.localeCompare(b.kind.kind))
    .map(({ kind, isListable }, at) => [at > 0 && ', ', isListable ? h('a', { href: listPageOf(kind) }, kind.kind) : kind.kind]);
  return h('details', null,
    h('summary', { class: 'gaps' }, `${gaps.length} ${gaps.length === 1 ? 'kind was' : 'kinds were'} not fully searched`),
    reasons.map((reason) => h('p', { class: reason.startsWith(FORBIDDEN) ? 'evidence forbidden' : 'evidence' }, h('strong', null, `${reason}: `), links(reason))));
}

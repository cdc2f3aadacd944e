// Live tables of objects of any kind.

import { discover, isForbidden, kindOf, listPageOf, namespace, NODE, pageOf, pathOf, staleGroups } from "./api.js";
import { columnAt, compare, firstOf, markOf, secondsOf } from "./cells.js";
import { ago, fill, h, refill, text } from "./dom.js";
import { follow, poll } from "./live.js";
import { card, noteOf, report, slot } from "./slot.js";

/** The number of rows shown at first, and added by "Show more". */
const SHOWN = 300;
/** The server's placeholder for an empty cell. */
const NONE = '<none>';
/** Changes within this interval are drawn together. */
const DRAW_MS = 80;
/** Discovery cannot be watched. */
const KINDS_MS = 10_000;
/** The columns of built-in kinds whose cells are ages at the time of reading. */
const RELATIVE = ['Last Seen', 'First Seen', 'Last Schedule'];
/** Text up to this length does not wrap. */
const SHORT = 20;
const NARROW = '(max-width: 48rem)';
const WORKLOADS = [['apps', 'deployments'], ['apps', 'statefulsets'], ['apps', 'daemonsets'], ['batch', 'cronjobs'], ['batch', 'jobs']];

/**
 * A live table of one kind. Options:
 * - `selector`: list parameters, such as `fieldSelector`
 * - `wide`: include the low-priority columns
 * - `space`: the namespace, or empty for all
 * - `linkTo(column, value, row)`: the page that a cell links to, if any
 * - `by`: the initial sort column
 */
export async function table(place, signal, kind, {
  selector = {}, wide = false, title = kind.kind, space = namespace(), hint = 'None.', level = 'h2', linkTo = linkToNode(kind), by = '',
} = {}) {
  let [columns, rows] = [[], new Map()];
  let [sorted, down, limit] = [null, false, SHOWN];
  let timer = null;
  let cost = 0;
  /** Maps the visible rows to their elements. A changed row is a new key. */
  let [lines, layout] = [new Map(), ''];
  const count = h('span', { class: 'count' });
  const note = noteOf();
  const filter = h('input', { type: 'search', placeholder: 'Filter', 'aria-label': `Filter ${title}`, oninput: () => draw() });
  const isEvent = kind.kind === 'Event' && ['', 'events.k8s.io'].includes(kind.group);
  const head = h('thead');
  const body = h('tbody', null, h('tr', null, h('td', { class: 'hint' }, 'Loading …')));
  const more = h('button', { type: 'button', hidden: true, onclick: () => {
    limit += SHOWN;
    draw();
  } }, 'Show more');
  const content = h('div', null, h('div', { class: 'scroll' }, h('table', { class: isEvent && 'stacked with-object' }, head, body)), more);
  place.append(h('section', { class: 'card' }, h('div', { class: 'row' }, h(level, null, title, ' ', count), filter), note, content));

  const isSpaced = kind.namespaced && !space;

  function draw() {
    clearTimeout(timer);
    timer = null;
    const begun = performance.now();
    const isNarrow = matchMedia(NARROW).matches;
    const isWide = wide && !isNarrow;
    let found = [...rows.values()];
    const says = (at) => found.length === 0 || found.some(({ cells }) => cells[at] !== '' && cells[at] !== NONE);
    // Hide low-priority columns that are empty in every row.
    const shown = columns.map((column, at) => ({ ...column, at })).filter(({ priority, at }) => !priority || (isWide && says(at)));
    const titles = [isSpaced && !isNarrow && { name: 'Namespace', at: -1 }, ...shown].filter(Boolean);
    const value = (row, at) => (at < 0 ? row.namespace : row.cells[at]);
    const words = filter.value.toLowerCase().split(/\s+/).filter(Boolean);
    if (words.length > 0) {
      found = found.filter((row) => {
        const line = `${row.namespace} ${row.cells.join(' ')}`.toLowerCase();
        return words.every((word) => line.includes(word));
      });
    }
    const [ageAt, statusAt] = ['Age', 'Status'].map((name) => columnAt(columns, name));
    if (by && sorted === null && columnAt(columns, by) >= 0) sorted = columnAt(columns, by);
    /** The timestamp behind a cell that shows an age, or null for other cells. */
    const timeOf = (row, at) => {
      if (at < 0) return null;
      if (at === ageAt) return row.created ? Date.parse(row.created) : null;
      const seconds = RELATIVE.includes(columns[at].name) || columns[at].type === 'date' ? secondsOf(row.cells[at]) : NaN;
      return Number.isNaN(seconds) ? null : row.read - 1_000 * seconds;
    };
    const cellText = (row, at) => {
      const time = timeOf(row, at);
      if (time !== null) return ago(time);
      // A pod's restarts, as in `3 (5m ago)`.
      const [, restarts, since] = /^(\d+) \((\w+) ago\)$/.exec(value(row, at)) ?? [];
      return restarts ? [`${restarts} (`, ago(row.read - 1_000 * secondsOf(since)), ' ago)'] : value(row, at);
    };
    const cell = (row, name, at) => {
      const words = value(row, at);
      const marks = [String(words).length <= SHORT && 'short', !row.ending && markOf(name, words, row.cells[statusAt])].filter(Boolean).join(' ');
      if (words === NONE) return h('td', null, '–');
      const href = linkTo(name, words, row);
      return h('td', { class: marks || null }, href ? h('a', { href }, words) : cellText(row, at));
    };
    // Sort ages by their timestamp, not as text.
    const key = (row) => {
      const time = timeOf(row, sorted);
      return time === null ? value(row, sorted) : -time;
    };
    const first = firstOf(found, limit, sorted !== null
      ? (a, b) => (down ? -1 : 1) * compare(key(a), key(b))
      : (a, b) => compare(a.namespace, b.namespace) || compare(a.name, b.name));
    text(count, found.length === rows.size ? rows.size : `${found.length} of ${rows.size}`);
    const focused = document.activeElement;
    const kept = head.contains(focused) ? focused.dataset.at : null;
    const now = `${isNarrow} ${titles.map(({ at }) => at)} ${sorted} ${down}`;
    // A click is lost if its button is replaced before it is released.
    if (now !== layout) fill(head, h('tr', null, titles.map(({ name, at, description }) => h('th', {
      scope: 'col', title: description, 'aria-sort': sorted === at ? (down ? 'descending' : 'ascending') : null,
    }, h('button', { type: 'button', 'data-at': at, onclick: () => {
      [sorted, down] = [at, sorted === at && !down];
      draw();
    } }, name)))));
    if (kept !== null) head.querySelector(`[data-at="${CSS.escape(kept)}"]`)?.focus();
    const link = body.contains(focused) ? focused.getAttribute('href') : null;
    const lineOf = (row) => h('tr', { class: row.ending && 'ending' }, titles.map(({ name, at }) => {
      if (at === 0) {
        return h('th', { scope: 'row' }, isSpaced && isNarrow && h('small', null, row.namespace, isEvent ? ' · ' : '/'),
          h('a', { href: pageOf(kind, row.namespace, row.name) }, cellText(row, 0)));
      }
      return cell(row, name, at);
    }));
    const known = now !== layout ? new Map() : lines;
    layout = now;
    lines = new Map(first.map((row) => [row, known.get(row) ?? lineOf(row)]));
    refill(body, found.length > 0 ? [...lines.values()]
      : [h('tr', null, h('td', { colspan: titles.length || 1, class: 'hint' }, words.length > 0 ? 'Nothing matches.' : hint))]);
    if (link && !body.contains(document.activeElement)) [...body.querySelectorAll('a')].find((a) => a.getAttribute('href') === link)?.focus();
    more.hidden = found.length <= limit;
    cost = performance.now() - begun;
  }

  matchMedia(NARROW).addEventListener('change', () => columns.length > 0 && draw(), { signal });
  await follow(pathOf(kind, space), {
    selector,
    signal,
    watches: kind.verbs?.includes('watch') ?? true,
    changed: (nowColumns, nowRows, changes) => {
      [columns, rows] = [nowColumns, nowRows];
      if (changes === null) draw();
      // Redraw a slow table less often, so that the page stays responsive.
      else timer ??= setTimeout(draw, Math.max(DRAW_MS, 5 * cost));
    },
    failed: (error) => {
      report(note, error);
      for (const part of [count, filter, content]) part.hidden = isForbidden(error);
      if (!isForbidden(error)) return;
      fill(body);
      text(count, '');
    },
  });
}

/** Links a pod's Node column to the node. */
function linkToNode({ group, kind }) {
  return (column, value) => (kind === 'Pod' && !group && column === 'Node' && value ? pageOf(NODE, '', value) : null);
}

const one = (group, plural, options) => async (place, signal) => {
  const kind = await kindOf(group, plural);
  await table(place, signal, kind, { level: 'h1', ...options });
};

export const pods = one('', 'pods', { title: 'Pods', wide: true });
export const nodes = one('', 'nodes', { title: 'Nodes', wide: true });
export const services = one('', 'services', { title: 'Services', wide: true });

export async function events(place, signal) {
  // Events name their object as `pod/web-1`.
  const byName = new Map((await discover()).map((kind) => [kind.kind.toLowerCase(), kind]).reverse());
  const linkTo = (column, value, { namespace: space }) => {
    const [type, name] = column === 'Object' ? String(value).split('/') : [];
    const kind = name && byName.get(type);
    return kind ? pageOf(kind, kind.namespaced ? space : '', name) : null;
  };
  await one('', 'events', { title: 'Events', hint: 'No recent events.', by: 'Last Seen', linkTo })(place, signal);
}

export async function workloads(place, signal) {
  const found = await Promise.all(WORKLOADS.map(([group, plural]) => kindOf(group, plural)));
  // Show one kind at a time: each needs a stream, and browsers limit the connections to one origin.
  const shown = h('div');
  let current = new AbortController();
  signal.addEventListener('abort', () => current.abort());
  const choose = (kind, button) => {
    current.abort();
    current = new AbortController();
    fill(shown);
    for (const other of tabs.children) other.setAttribute('aria-pressed', String(other === button));
    table(shown, current.signal, kind, { title: `${kind.kind}s`, level: 'h1' });
  };
  const tabs = h('div', { class: 'row tabs', role: 'group', 'aria-label': 'Kind of workload' }, found.filter(Boolean).map((kind) =>
    h('button', { type: 'button', onclick: (event) => choose(kind, event.currentTarget) }, `${kind.kind}s`)));
  place.append(tabs, shown);
  if (tabs.firstElementChild) choose(found.find(Boolean), tabs.firstElementChild);
}

export function kinds(place, signal) {
  const shown = slot();
  place.append(h('h1', null, 'All kinds'), shown.element);
  poll(KINDS_MS, signal, async () => {
    const found = (await discover(true)).filter((kind) => kind.verbs.includes('list'));
    found.sort((a, b) => compare(a.group, b.group) || compare(a.kind, b.kind));
    const groups = [...Map.groupBy(found, (kind) => kind.group)].map(([group, members]) =>
      card(group || 'core', h('ul', null, members.map((kind) => h('li', null, h('a', { href: listPageOf(kind) }, kind.kind))))));
    shown.show(h('div', { class: 'groups' }, groups));
    if (staleGroups().length > 0) throw new Error(`these APIs are unavailable: ${staleGroups().join(', ')}`);
  }, shown.failed);
}

export async function list(place, signal, group, plural) {
  const kind = await kindOf(group === 'core' ? '' : group, plural);
  if (!kind) throw new Error(`the cluster serves no ${plural} of ${group}`);
  await table(place, signal, kind, { wide: true, level: 'h1' });
}

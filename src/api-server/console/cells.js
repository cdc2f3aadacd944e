// Rows of Kubernetes' tables. Pure.

/** Reduces a row to its cells and the metadata that the console needs. */
export function rowOf(columns, row) {
  const meta = row.object?.metadata ?? {};
  const owner = (meta.ownerReferences ?? []).find((owner) => owner.controller) ?? null;
  return {
    uid: meta.uid ?? `${meta.namespace ?? ''}/${meta.name}`,
    name: meta.name ?? String(row.cells[0]),
    namespace: meta.namespace ?? '',
    created: meta.creationTimestamp ?? '',
    ending: Boolean(meta.deletionTimestamp),
    owner: owner && { kind: owner.kind, name: owner.name, uid: owner.uid },
    cells: columns.map((column, at) => row.cells[at] ?? ''),
  };
}

/** The index of a column, or -1. */
export const columnAt = (columns, name) => columns.findIndex((column) => column.name === name);

const SECONDS = { y: 31_536_000, d: 86_400, h: 3_600, m: 60, s: 1 };

/** Parses a duration such as `2m5s` into seconds. Returns NaN for other text. */
export function secondsOf(text) {
  if (!/^(\d+[ydhms])+$/.test(text)) return NaN;
  return [...text.matchAll(/(\d+)([ydhms])/g)].reduce((sum, [, count, unit]) => sum + count * SECONDS[unit], 0);
}

/** Matches the hash suffix that a Deployment gives its ReplicaSets. */
const HASH = /-[bcdfghjklmnpqrstvwxz2456789]{6,10}$/;

/** A pod's display name: that of its workload, if it has one. */
export function displayName({ name, owner }) {
  if (!owner || owner.kind === 'Node') return name;
  return owner.kind === 'ReplicaSet' ? owner.name.replace(HASH, '') : owner.name;
}

/** The CSS class that highlights a problem in a cell, chosen by its column, its value and the row's status. */
export function markOf(column, value, status) {
  if (column === 'Type') return value === 'Warning' ? 'trouble' : '';
  if (column === 'Status') return TROUBLE.test(value) || ['NotReady', 'Suspect'].includes(value) ? 'trouble' : '';
  if (column !== 'Ready' || DONE.includes(status)) return '';
  const [ready, all] = String(value).split('/').map(Number);
  return ready < all ? 'behind' : '';
}

const POD_COLUMNS = ['Ready', 'Status', 'Node', 'Restarts'];
/** Caches the indexes of POD_COLUMNS for each response, which can have thousands of rows. */
const places = new WeakMap();

/** The fields of a pod that the wall needs. */
export function podOf(columns, row) {
  if (!places.has(columns)) places.set(columns, POD_COLUMNS.map((name) => columnAt(columns, name)));
  const [count, status, node, restarts] = places.get(columns).map((at) => String(row.cells[at] ?? ''));
  const [ready, all] = count.split('/').map(Number);
  const isReady = status === 'Running' && all > 0 && ready === all && !row.ending;
  return {
    uid: row.uid,
    name: row.name,
    namespace: row.namespace,
    owner: row.owner,
    node: node === '<none>' ? '' : node,
    status,
    restarts: Number.parseInt(restarts, 10) || 0,
    ending: row.ending,
    state: isReady ? 'ready' : stateOf(status, row.ending),
  };
}

const DONE = ['Completed', 'Succeeded'];
const TROUBLE = /Err|BackOff|Failed|Crash|Invalid|Evicted|OOM|Unknown|Lost/;

function stateOf(status, ending) {
  if (ending || status === 'Terminating') return 'ending';
  if (DONE.includes(status)) return 'done';
  return TROUBLE.test(status) ? 'failed' : 'waiting';
}

const words = new Intl.Collator('en', { numeric: true });

/** Compares numbers numerically, and everything else in natural order. */
export function compare(a, b) {
  if (a === b) return 0;
  if (typeof a === 'number' && typeof b === 'number') return a - b;
  return words.compare(String(a), String(b));
}

/**
 * The first `count` items in order. Avoids a full sort, which for 50,000 rows is too slow to run on every keystroke.
 */
export function firstOf(all, count, order) {
  let first = [];
  let last = null;
  for (const one of all) {
    if (last !== null && order(one, last) >= 0) continue;
    first.push(one);
    if (first.length < 2 * count) continue;
    first = first.sort(order).slice(0, count);
    last = first[count - 1];
  }
  return first.sort(order).slice(0, count);
}

const OPERATORS = {
  In: ({ key, values }) => `${key} in (${values.join()})`,
  NotIn: ({ key, values }) => `${key} notin (${values.join()})`,
  Exists: ({ key }) => key,
  DoesNotExist: ({ key }) => `!${key}`,
};

/** Formats a `metav1.LabelSelector` as a selector string. Returns null for anything else. */
export function selectorText(selector) {
  if (!selector?.matchLabels && !selector?.matchExpressions) return null;
  const labels = Object.entries(selector.matchLabels ?? {}).map(([key, value]) => `${key}=${value}`);
  return [...labels, ...(selector.matchExpressions ?? []).map((one) => OPERATORS[one.operator]?.(one) ?? one.key)].join();
}

/** @type {(pod: {spec: object}) => {name: string}[]} All containers of a pod, the ordinary ones first. */
export const containersOf = ({ spec }) => ['containers', 'initContainers', 'ephemeralContainers'].flatMap((list) => spec[list] ?? []);

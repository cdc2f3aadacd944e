// Failures from before the wall was opened: with millisecond timings if this browser measured them, else from the
// cluster's history.

import { get, query } from "./api.js";

const STORE = 'phalanx-deaths';
/** The number of failures shown, and stored for each cluster. */
export const KEPT = 20;
/** Failures are stored for this many of the most recently used clusters. */
const CLUSTERS_MAX = 8;
/** Two records this close are the same failure: one page caused it, and another saw it once it was detected. */
const SAME_MS = 3_000;
/** The same tolerance for the cluster's records, which have whole seconds and use another clock. */
const SAME_THERE_MS = 10_000;
const NAME_CHARS_MAX = 253;
/** The query for the history events of lost nodes. */
const LOST = { labelSelector: 'phalanx.dev/history', fieldSelector: 'involvedObject.kind=Node,reason=NodeLost', limit: 1_000 };

const numberOf = (value) => (Number.isFinite(value) && value >= 0 ? value : null);

/**
 * Sanitizes a stored record. `when` is in ms since 1970, the other times are in ms since `when`, and unknown values are
 * null.
 */
function failureOf(given) {
  const stats = ['when', 'lost', 'noticed', 'replaced', 'ready', 'all', 'failed'].map((name) => [name, numberOf(given?.[name])]);
  return { machine: String(given?.machine ?? '').slice(0, NAME_CHARS_MAX), how: String(given?.how ?? '').slice(0, NAME_CHARS_MAX),
    gaveUp: given?.gaveUp === true, ...Object.fromEntries(stats) };
}

/** The failures that are not in `known`. Each known failure matches at most one. */
export function others(failures, known) {
  const left = [...known];
  return failures.filter(({ machine, when, noticed }) => {
    // Only records that a browser measured have a detection time.
    const apart = noticed === null ? SAME_THERE_MS : SAME_MS;
    const at = left.findIndex((failure) => failure.machine === machine && Math.abs(failure.when - when) < apart);
    if (at >= 0) left.splice(at, 1);
    return at < 0;
  });
}

/** The most recent failures, newest first. */
export const newest = (failures) => [...failures].sort((a, b) => b.when - a.when).slice(0, KEPT);

/**
 * Extracts failures from history events. A node that was lost repeatedly has one event, with the first and last time.
 */
export function fromEvents(events) {
  return events.filter(({ involvedObject, reason }) => involvedObject?.kind === 'Node' && reason === 'NodeLost')
    .flatMap(({ involvedObject, message, firstTimestamp, lastTimestamp }) => {
      const lost = /\bwith (\d+) pods?\b/.exec(message)?.[1];
      return [...new Set([lastTimestamp, firstTimestamp])].map((time) =>
        failureOf({ machine: involvedObject.name, how: 'lost', lost: lost === undefined ? null : Number(lost), when: Date.parse(time) }));
    })
    .filter(({ when }) => when !== null);
}

/** The stored `[cluster, failures]` pairs, the most recently written last. */
function stored() {
  try {
    const all = JSON.parse(localStorage.getItem(STORE));
    return Array.isArray(all) ? all.filter((one) => Array.isArray(one) && Array.isArray(one[1])) : [];
  } catch {
    // The stored value is invalid, or storage is disabled.
    return [];
  }
}

const storedOf = (cluster) => (stored().find(([name]) => name === cluster)?.[1] ?? []).slice(0, KEPT).map(failureOf)
  .filter(({ machine, when }) => machine && when !== null);

/** Merges this page's measurements into local storage. Does nothing if the cluster's identity is unknown. */
export function storeFailures(cluster, failures) {
  // A failure that has not been detected yet may still be retracted.
  const noticed = failures.filter((failure) => failure.noticed !== null || failure.isBack).map(failureOf);
  if (!cluster || noticed.length === 0) return;
  const all = newest([...noticed, ...others(storedOf(cluster), noticed)]);
  const rest = stored().filter(([name]) => name !== cluster).slice(1 - CLUSTERS_MAX);
  try {
    localStorage.setItem(STORE, JSON.stringify([...rest, [cluster, all]]));
  } catch {
    // Storage is full or disabled. The cluster's history still records the lost nodes.
  }
}

/** Returns the cluster's UID, its known failures, and the error if its history cannot be read. */
export async function loadFailures(signal) {
  const asked = ['/api/v1/namespaces/kube-system', `/api/v1/namespaces/default/events${query(LOST)}`];
  const [home, events] = await Promise.all(asked.map((path) => get(path, { signal }).catch((error) => ({ error }))));
  const cluster = home?.metadata?.uid ?? '';
  const measured = cluster ? storedOf(cluster) : [];
  return { cluster, error: events.error, failures: [...measured, ...others(fromEvents(events?.items ?? []), measured)] };
}

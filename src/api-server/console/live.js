// Keeps values current: by a list and a watch, or by polling. Both pause while the page is hidden.

import { accept, ApiError, get, isForbidden, isPassing, lines, query } from "./api.js";
import { rowOf } from "./cells.js";

/** The page size. A larger page would take more than one frame to parse. */
const PAGE_ROWS = 1_000;
/** The initial delay before a failed watch is retried. */
const RETRY_MS = 100;
const RETRY_MS_MAX = 5_000;
/** The polling interval for what cannot be watched, by its kind or by this user. */
const AGAIN_MS = 3_000;
/** How long a hidden page keeps its watches. Browsers limit the connections to one origin. */
const HIDDEN_MS = 30_000;
/** The changes of a mirror within this time are reported together. */
const MIRROR_MS = 50;
/** The shortest pause of a poll that is woken again and again. */
const REST_MS = 200;
/** A poll without a response for this long is reported. */
const LATE_MS = 15_000;

/** @typedef {import('./slot.js').Failure} Failure */

/** Resolves when the page is visible. */
function seen() {
  return document.hidden
    ? new Promise((resolve) => document.addEventListener('visibilitychange', resolve, { once: true })).then(seen)
    : Promise.resolve();
}

/** Adds the time of reading, because some cells hold relative times. */
const readNow = (columns, row) => ({ ...rowOf(columns, row), read: Date.now() });

/** @type {(ms: number, signal?: AbortSignal) => Promise<void>} Ends early if the signal is aborted. */
export const pause = (ms, signal) => new Promise((resolve) => {
  const end = () => {
    clearTimeout(timer);
    signal?.removeEventListener('abort', end);
    resolve();
  };
  const timer = setTimeout(end, signal?.aborted ? 0 : ms);
  signal?.addEventListener('abort', end);
});

/** @type {(fields: Record<string, string | false>) => string} A field selector for the fields that have a value. */
export const fieldsOf = (fields) => Object.entries(fields).filter(([, value]) => value)
  .map(([field, value]) => `${field}=${value.replace(/[\\,=]/g, '\\$&')}`).join();

/**
 * Lists and watches the table at `path` until `signal` is aborted. It polls if the user may not watch.
 *
 * - `of(columns, row)` converts a row to the stored value, which must have a `uid`.
 * - `changed(columns, rows, changes)` receives all rows by uid, and a list of `{row, gone}`, or null after a full list.
 * - `failed(error)` receives errors, and null after recovery.
 * - `watches` is false for kinds that can only be polled, such as metrics.
 * - `isWhole` makes each row a whole object, and `name` selects one of those, for which `get` is permission enough.
 */
export async function follow(path, { selector = {}, signal, watches = true, isWhole = false, name = '', of = readNow, changed, failed = () => {} }) {
  const as = isWhole ? accept.json : accept.table;
  const wanted = { ...selector, ...(name && { fieldSelector: fieldsOf({ 'metadata.name': name }) }), brief: !isWhole };
  let columns = [];
  let rows = new Map();
  let version = '';
  let wait = RETRY_MS;
  let mayList = true;
  let hasFailed = false;

  /** Reads one page of the list. */
  async function read(parameters) {
    try {
      if (mayList) return await get(path + query({ ...wanted, ...parameters }), { as, signal });
    } catch (error) {
      if (!name || isPassing(error)) throw error;
      mayList = false;
    }
    const one = await get(`${path}/${encodeURIComponent(name)}`, { signal }).catch((error) => (error.code === 404 ? null : Promise.reject(error)));
    return { items: one ? [one] : [] };
  }

  async function list() {
    const next = new Map();
    let token = '';
    let at = '';
    do {
      const page = await read({ limit: PAGE_ROWS, continue: token });
      columns = page.columnDefinitions ?? columns;
      for (const row of (isWhole ? page.items : page.rows) ?? []) {
        const known = of(columns, row);
        next.set(known.uid, known);
      }
      at = page.metadata?.resourceVersion ?? '';
      token = page.metadata?.continue ?? '';
    } while (token);
    // Set the version last, so that an interrupted list restarts from the beginning.
    version = watches ? at : '';
    rows = next;
    changed(columns, rows, null);
  }

  async function watch(whileSeen) {
    // A socket carries no `Accept` header, so `phalanx console` asks for a table if it sees `watch=1`.
    const parameters = { ...wanted, watch: isWhole ? true : 1, allowWatchBookmarks: true, resourceVersion: version };
    // Reset the backoff once the watch has started: browsers abort watches whenever a network interface changes.
    const begun = () => { wait = RETRY_MS; };
    for await (const batch of lines(path + query(parameters), { as, signal: whileSeen, begun })) {
      const changes = [];
      for (const line of batch) {
        if (!line) continue;
        const { type, object } = JSON.parse(line);
        if (type === 'ERROR') throw new ApiError(object.code ?? 500, object);
        version = object.metadata?.resourceVersion || version;
        if (type === 'BOOKMARK') continue;
        for (const given of isWhole ? [object] : object.rows ?? []) {
          const row = of(columns, given);
          const gone = type === 'DELETED';
          if (gone) rows.delete(row.uid);
          else rows.set(row.uid, row);
          changes.push({ row, gone });
        }
      }
      begun();
      if (changes.length > 0) changed(columns, rows, changes);
    }
    begun();
  }

  while (!signal.aborted) {
    const rest = new AbortController();
    const stop = () => rest.abort();
    let hidden = null;
    const onVisibilityChange = () => {
      clearTimeout(hidden);
      if (document.hidden) hidden = setTimeout(stop, HIDDEN_MS);
    };
    signal.addEventListener('abort', stop);
    document.addEventListener('visibilitychange', onVisibilityChange);
    try {
      if (!version) await list();
      // A watch that has resumed may stay silent, so only a read shows that the server responds again.
      else if (hasFailed) await read({ limit: 1 });
      hasFailed = false;
      failed(null);
      if (version) await watch(rest.signal);
      await pause(version ? RETRY_MS : AGAIN_MS);
    } catch (error) {
      if (signal.aborted) return;
      if (version && (isForbidden(error) || error.code === 405)) {
        // The next list shows whether the user may at least poll.
        watches = false;
        version = '';
      } else if (!rest.signal.aborted) {
        // 410: the resource version has expired, so list again.
        if (error.code === 410) version = '';
        // Do not report the first connection error or 503: most likely a server was killed and another is taking over.
        else if ((error.code && error.code !== 503) || wait > RETRY_MS) {
          hasFailed = true;
          failed(error);
        }
        // Permission and not-found errors will not clear soon.
        await pause([401, 403, 404].includes(error.code) ? RETRY_MS_MAX : wait);
        wait = Math.min(2 * wait, RETRY_MS_MAX);
      }
    } finally {
      clearTimeout(hidden);
      signal.removeEventListener('abort', stop);
      document.removeEventListener('visibilitychange', onVisibilityChange);
    }
    await seen();
  }
}

/** @typedef {{items: Record<string, any>[] | null, error: Failure}} Mirror `items` is null while they are unknown or forbidden. */

/**
 * Follows whole objects. The result is updated in place.
 * @param {string} path
 * @param {{signal: AbortSignal, selector?: object, name?: string, watches?: boolean}} options as for `follow`
 * @param {(state: Mirror) => void} changed
 * @returns {Mirror}
 */
export function mirror(path, options, changed) {
  const state = { items: null, error: null };
  let timer = null;
  const update = (change) => {
    Object.assign(state, change);
    timer ??= setTimeout(() => {
      timer = null;
      if (!options.signal.aborted) changed(state);
    }, MIRROR_MS);
  };
  follow(path, {
    ...options,
    isWhole: true,
    of: (_, object) => ({ uid: object.metadata.uid ?? object.metadata.name, object }),
    changed: (_, rows) => update({ items: [...rows.values()].map(({ object }) => object) }),
    failed: (error) => update(isForbidden(error) ? { error, items: null } : { error }),
  });
  return state;
}

/**
 * Calls `ask` repeatedly while the page is visible, one call at a time.
 * @param {number} ms
 * @param {AbortSignal} signal
 * @param {() => unknown} ask
 * @param {(error: Failure) => void} [failed] receives the outcome of each call
 * @returns {() => void} asks again soon
 */
export function poll(ms, signal, ask, failed = (error) => error && !error.code && console.warn(error)) {
  let due = new AbortController();
  const again = () => due.abort();

  async function run() {
    for (await seen(); !signal.aborted; await seen()) {
      due = new AbortController();
      const late = setTimeout(() => signal.aborted || failed(new Error('the server is slow to respond')), LATE_MS);
      const error = await Promise.try(ask).then(() => null, (failure) => failure);
      clearTimeout(late);
      if (signal.aborted) return;

      failed(error);
      await pause(REST_MS);
      await pause((error && isPassing(error) ? Math.min(ms, RETRY_MS_MAX) : ms) - REST_MS, due.signal);
    }
  }

  signal.addEventListener('abort', again);
  run();
  return again;
}

// A live list: lists all rows, then watches for changes. Watches pause while the page is hidden.

import { accept, ApiError, get, lines, query } from "./api.js";
import { rowOf } from "./cells.js";

/** The page size. A larger page would take more than one frame to parse. */
const PAGE_ROWS = 1_000;
/** The initial delay before a failed watch is retried. */
const RETRY_MS = 100;
const RETRY_MS_MAX = 5_000;
/** The polling interval for kinds that cannot be watched. */
const AGAIN_MS = 3_000;
/** How long a hidden page keeps its watches. Browsers limit the connections to one origin. */
const HIDDEN_MS = 30_000;

/** Resolves when the page is visible. */
function seen() {
  return document.hidden
    ? new Promise((resolve) => document.addEventListener('visibilitychange', resolve, { once: true })).then(seen)
    : Promise.resolve();
}

/** Adds the time of reading, because some cells hold relative times. */
const readNow = (columns, row) => ({ ...rowOf(columns, row), read: Date.now() });

const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/**
 * Lists and watches the table at `path` until `signal` is aborted.
 *
 * - `of(columns, row)` converts a row to the stored value, which must have a `uid`.
 * - `changed(columns, rows, changes)` receives all rows by uid, and a list of `{row, gone}`, or null after a full list.
 * - `failed(error)` receives errors, and null after recovery.
 * - `watches` is false for kinds that can only be polled, such as metrics.
 */
export async function follow(path, { selector = {}, signal, watches = true, of = readNow, changed, failed = () => {} }) {
  let columns = [];
  let rows = new Map();
  let version = '';
  let wait = RETRY_MS;

  async function list() {
    const next = new Map();
    let token = '';
    let at = '';
    do {
      const page = await get(path + query({ ...selector, limit: PAGE_ROWS, continue: token, brief: true }), { as: accept.table, signal });
      columns = page.columnDefinitions ?? columns;
      for (const row of page.rows ?? []) {
        const known = of(columns, row);
        next.set(known.uid, known);
      }
      at = page.metadata?.resourceVersion ?? '';
      token = page.metadata?.continue ?? '';
    } while (token);
    // Set the version last, so that an interrupted list restarts from the beginning.
    version = at;
    rows = next;
    changed(columns, rows, null);
  }

  async function watch(whileSeen) {
    const parameters = { ...selector, watch: 1, allowWatchBookmarks: true, resourceVersion: version, brief: true };
    // Reset the backoff once the watch has started: browsers abort watches whenever a network interface changes.
    const begun = () => { wait = RETRY_MS; };
    for await (const batch of lines(path + query(parameters), { as: accept.table, signal: whileSeen, begun })) {
      const changes = [];
      for (const line of batch) {
        if (!line) continue;
        const { type, object } = JSON.parse(line);
        if (type === 'ERROR') throw new ApiError(object.code ?? 500, object);
        version = object.metadata?.resourceVersion || version;
        for (const given of type === 'BOOKMARK' ? [] : object.rows ?? []) {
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
      failed(null);
      if (watches) await watch(rest.signal);
      else version = '';
      await pause(watches ? RETRY_MS : AGAIN_MS);
    } catch (error) {
      if (signal.aborted) return;
      if (!rest.signal.aborted) {
        // 410: the resource version has expired, so list again.
        if (error.code === 410) version = '';
        // Do not report the first connection error or 503: most likely a server was killed and another is taking over.
        else if ((error.code && error.code !== 503) || wait > RETRY_MS) failed(error);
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

/** Calls `ask` repeatedly while the page is visible, one call at a time. */
export async function poll(ms, signal, ask) {
  while (!signal.aborted) {
    await seen();
    if (signal.aborted) return;
    try {
      await ask();
    } catch (error) {
      if (!signal.aborted && error.code === undefined) console.warn(error);
    }
    await pause(ms);
  }
}

// The names of a cluster's objects, for the search. Kinds take turns, one page each, so that a kind with many objects
// cannot use up the limits before the others are read.

import { pathOf, query } from "./api.js";
import { compare, firstOf } from "./cells.js";

/** @typedef {{group: string, version: string, plural: string, kind: string, namespaced: boolean, shortNames: string[]}} Kind */
/** @typedef {{kind: Kind, namespace: string, name: string}} Entry */
/** @typedef {{kind: Kind, reason: string, isListable?: boolean}} Gap */
/** @typedef {(path: string) => Promise<Record<string, any>>} ReadTable */

export const OBJECTS_MAX = 20_000;
export const REQUESTS_MAX = 400;
/** The beginning of the reason for a kind that the user may not list. */
export const FORBIDDEN = 'Not permitted';
const PAGE_ROWS = 500;
/** A browser has six connections to one origin, and other tabs need some. */
const READERS = 4;

/** @type {(kind: Kind) => boolean} */
const isSecret = ({ group, plural }) => group === '' && plural === 'secrets';

export class Catalog {
  /** @type {Entry[]} */
  entries = [];
  /** @type {Gap[]} The kinds that were not read completely. */
  gaps = [];
  /** Whether the server was seen to omit annotations from tables. */
  #isBrief = false;

  /**
   * @param {string} namespace empty for all
   * @param {ReadTable} read
   */
  constructor(namespace, read) {
    this.namespace = namespace;
    this.read = read;
  }

  /**
   * Reads the names of these kinds, and calls `changed` after each page.
   * @param {Kind[]} kinds
   * @param {AbortSignal} signal
   * @param {() => void} changed
   * @returns {Promise<void>}
   */
  async load(kinds, signal, changed) {
    // Secrets come last, when it is known what the server's tables contain.
    const queue = [...kinds].sort((a, b) => isSecret(a) - isSecret(b)).map((kind) => ({ kind, token: '' }));
    let requests = 0;

    const reader = async () => {
      while (queue.length > 0 && !signal.aborted && requests < REQUESTS_MAX && this.entries.length < OBJECTS_MAX) {
        const { kind, token } = queue.shift();
        requests += 1;
        try {
          const next = await this.#readPage(kind, token);
          if (next) queue.push({ kind, token: next });
        } catch (error) {
          this.gaps.push({ kind, reason: this.#reasonOf(kind, error) });
        }
        changed();
      }
    };
    await Promise.all(Array.from({ length: READERS }, reader));

    const reason = 'Too many objects (choose a namespace, or filter the full list)';
    for (const { kind } of queue) this.gaps.push({ kind, reason, isListable: true });
  }

  /**
   * Finds the objects that have each word in their name, namespace or kind. Closer matches come first.
   * @param {string} text
   * @param {number} limit
   * @returns {{first: Entry[], count: number}}
   */
  find(text, limit) {
    const words = text.toLowerCase().split(/[\s/]+/).filter(Boolean);
    const found = (words.length > 0 ? this.entries : [])
      .map((entry) => ({ entry, distance: words.reduce((sum, word) => sum + distanceOf(entry, word), 0) }))
      .filter(({ distance }) => distance < Infinity);

    // Endpoints have the name of their Service, which is more likely to be wanted.
    const isCopy = ({ entry }) => entry.kind.kind === 'Endpoints';
    const order = (a, b) => a.distance - b.distance || isCopy(a) - isCopy(b) || compare(a.entry.name, b.entry.name)
      || compare(a.entry.namespace, b.entry.namespace) || compare(a.entry.kind.kind, b.entry.kind.kind);
    return { first: firstOf(found, limit, order).map(({ entry }) => entry), count: found.length };
  }

  /**
   * @param {Kind} kind
   * @param {string} token
   * @returns {Promise<string | undefined>} the token of the next page
   */
  async #readPage(kind, token) {
    // `kubectl apply` copies a Secret's data into an annotation, and only Phalanx omits annotations for `brief`. Other
    // servers must omit all metadata, which includes the namespace.
    const isBare = isSecret(kind) && !this.#isBrief;
    if (isBare && !this.namespace) throw new Error('Searched only if you choose a namespace');

    const parameters = { limit: PAGE_ROWS, continue: token, brief: true, includeObject: isBare && 'None' };
    const table = await this.read(pathOf(kind, this.namespace) + query(parameters));
    if (table.kind !== 'Table') throw new Error('The server returned no table');

    for (const { object, cells } of table.rows ?? []) {
      const { name, namespace = '' } = object?.metadata ?? { name: String(cells[0]), namespace: this.namespace };
      this.entries.push({ kind, namespace, name });
      if (kind.group === '' && object?.metadata && !object.kind) this.#isBrief = true;
    }
    return table.metadata?.continue;
  }

  /**
   * @param {Kind} kind
   * @param {Error & {code?: number}} error
   * @returns {string}
   */
  #reasonOf(kind, error) {
    if (error.name === 'TimeoutError') return 'No response';
    if (error.code !== 403) return error.message;
    return kind.namespaced && !this.namespace ? `${FORBIDDEN} in all namespaces (choose one)` : FORBIDDEN;
  }
}

/**
 * How loosely a lowercase word matches, or Infinity if it does not.
 * @param {Entry} entry
 * @param {string} word
 * @returns {number}
 */
function distanceOf({ kind, namespace, name }, word) {
  const lowerName = name.toLowerCase();
  const lowerKind = kind.kind.toLowerCase();

  if (lowerName === word) return 0;
  if (lowerKind === word || kind.plural === word || kind.shortNames.includes(word)) return 1;
  if (lowerName.startsWith(word)) return 2;
  if (lowerName.includes(word)) return 3;
  return namespace.startsWith(word) || lowerKind.startsWith(word) ? 4 : Infinity;
}

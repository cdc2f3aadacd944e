// The object of a page, as its cards see it.

import { pathOf } from "./api.js";
import { poll } from "./live.js";

/** @typedef {Record<string, any>} ApiObject */

export class Subject {
  /** @type {ApiObject | null} The last version seen. */
  object = null;
  #changes = new EventTarget();

  /**
   * @param {import('./catalog.js').Kind & {verbs: string[], subresources: string[]}} kind
   * @param {string} namespace
   * @param {string} name
   */
  constructor(kind, namespace, name) {
    Object.assign(this, { kind, namespace, name, path: pathOf(kind, namespace, name) });
  }

  /** @type {(group: string, ...kinds: string[]) => boolean} */
  is(group, ...kinds) {
    return this.kind.group === group && kinds.includes(this.kind.kind);
  }

  /** @param {ApiObject} object */
  update(object) {
    const isSame = this.object && JSON.stringify(object) === JSON.stringify(this.object);
    this.object = object;
    if (!isSame) this.#changes.dispatchEvent(new Event('change'));
  }

  /** @type {(signal: AbortSignal, draw: (object: ApiObject) => void) => void} Calls `draw` now and after each change. */
  each(signal, draw) {
    this.#changes.addEventListener('change', () => draw(this.object), { signal });
    draw(this.object);
  }

  /**
   * Keeps the result of `ask` in a slot. It is read after each change, and every `ms` because it has other sources too.
   * @param {ReturnType<import('./slot.js').slot>} shown
   * @param {number} ms
   * @param {AbortSignal} signal
   * @param {() => Promise<unknown>} ask
   * @returns {HTMLElement}
   */
  derive(shown, ms, signal, ask) {
    const again = poll(ms, signal, async () => shown.show(await ask()), shown.failed);
    this.#changes.addEventListener('change', again, { signal });
    return shown.element;
  }
}

// The one way in which a part of a page says that it may not be read, or that it is not current.

import { isForbidden } from "./api.js";
import { fill, h, refill, renew, text } from "./dom.js";

/** @typedef {(Error & {code?: number}) | null} Failure Null after a success. */

/** @type {(note: HTMLElement, error: Failure) => HTMLElement} Makes `note` describe the failure, or hides it. */
export function report(note, error) {
  note.hidden = !error;
  note.className = error ? (isForbidden(error) ? 'forbidden' : 'stale') : '';
  text(note, error ? `${isForbidden(error) ? 'Not permitted' : 'Not current'}: ${error.message}` : '');
  return note;
}

/** @type {(error?: Failure) => HTMLElement} */
export const noteOf = (error = null) => report(h('p'), error);

/** @type {(title: string, ...content: unknown[]) => HTMLElement} */
export const card = (title, ...content) => h('section', { class: 'card' }, h('h2', null, title), content);

/**
 * A place for content that is read again and again. After a failure, the last content stays below a note, unless it
 * may no longer be read.
 * @param {string} [title] names the content while there is none
 * @returns {{element: HTMLElement, show: (content: unknown) => void, failed: (error: Failure) => void}}
 */
export function slot(title) {
  const element = h('div', { class: 'stack slot' });
  const body = h('div');
  const note = noteOf();
  const heading = h('h2', null, title);

  function arrange() {
    const isCard = Boolean(title) && !note.hidden && !body.firstChild;
    element.classList.toggle('card', isCard);
    refill(element, [isCard && heading, !note.hidden && note, body.firstChild && body].filter(Boolean));
  }

  return {
    element,
    show(content) {
      if (content) renew(body, h('div', { class: 'stack' }, content));
      else fill(body);
      arrange();
    },
    failed(error) {
      if (isForbidden(error)) fill(body);
      report(note, error);
      arrange();
    },
  };
}

/**
 * A card that reads only while it is open.
 * @param {string} title
 * @param {AbortSignal} signal
 * @param {unknown} content
 * @param {(whileOpen: AbortSignal) => void} opened
 * @returns {HTMLElement}
 */
export function folded(title, signal, content, opened) {
  let round = new AbortController();
  const ontoggle = () => {
    round.abort();
    round = new AbortController();
    if (element.open) opened(AbortSignal.any([signal, round.signal]));
  };
  const element = h('details', { class: 'card', ontoggle }, h('summary', null, h('h2', null, title)), h('div', null, content));
  return element;
}

// Workload rollouts: their state and their revisions.

import { operate } from "./api.js";
import { act, ago, h } from "./dom.js";
import { folded, slot } from "./slot.js";

/** @typedef {import('./subject.js').Subject} Subject */

/** A pod can begin to fail without a change of its workload. */
const ROLLOUT_MS = 2_000;
const REVISIONS_MS = 10_000;
const HEADLINES = {
  complete: 'Rollout complete', progressing: 'Rolling out', failing: 'Rollout failing', failed: 'Rollout failed', paused: 'Paused',
  manual: 'Updated on delete',
};

/** @type {(subject: Subject) => boolean} */
export const canRollOut = (subject) => subject.is('apps', 'Deployment', 'StatefulSet', 'DaemonSet');

/** @type {(subject: Subject, signal: AbortSignal) => HTMLElement} */
export function rollout(subject, signal) {
  return subject.derive(slot('Rollout'), ROLLOUT_MS, signal, async () => {
    const { state, message, trouble } = await operate('rollout', { path: subject.path }, signal);
    const { spec, status = {} } = subject.object;
    const [wanted = 0, updated = 0, ready = 0] = subject.is('apps', 'DaemonSet')
      ? [status.desiredNumberScheduled, status.updatedNumberScheduled, status.numberReady]
      : [spec.replicas, status.updatedReplicas, status.readyReplicas];
    const bar = (title, count) => h('label', null, `${title} ${count} of ${wanted} `,
      h('progress', { max: Math.max(wanted, 1), value: wanted === 0 ? 1 : Math.min(count, wanted) }));

    return h('section', { class: 'card rollout', 'data-state': state },
      h('div', { class: 'row' }, h('strong', null, HEADLINES[state]), bar('Up to date', updated), bar('Ready', ready)),
      h('p', { class: 'message hint' }, message), trouble && h('p', { class: 'trouble' }, trouble));
  });
}

/** @type {(subject: Subject, signal: AbortSignal) => HTMLElement} */
export function revisions(subject, signal) {
  const { path } = subject;
  const shown = slot();
  /** The generation whose revisions are shown. */
  let generation = 0;
  const item = ({ number, created, images, cause, isCurrent }) => h('li', null,
    `${number}, `, ago(created), ` ago: ${images.join(', ')} `, cause && `(${cause}) `,
    isCurrent ? h('strong', null, 'current') : act(`Roll back to ${number}`, async () =>
      (await operate('undo', { path, generation, revision: number })).message));

  return folded('Revisions', signal, shown.element, (whileOpen) => subject.derive(shown, REVISIONS_MS, whileOpen, async () => {
    const { metadata } = subject.object;
    const found = await operate('revisions', { path }, whileOpen);
    generation = metadata.generation;
    return h('ul', null, found.revisions.map(item));
  }));
}

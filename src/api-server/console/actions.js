// The buttons of an object's page. Each change carries what the user saw, so it cannot undo somebody else's.

import { get, isForbidden, operate, patch, remove } from "./api.js";
import { act, askToConfirm, h, text } from "./dom.js";
import { drain } from "./drain.js";
import { poll } from "./live.js";
import { canRollOut } from "./rollout.js";
import { noteOf, report } from "./slot.js";

/** @typedef {import('./subject.js').Subject} Subject */
/** @typedef {import('./subject.js').ApiObject} ApiObject */

/** The number of attempts to change an object whose status keeps changing. */
const TRIES = 8;
const SCALE_MS = 3_000;
/** By kind: the field, and the button and the message for setting it and for clearing it. */
const TOGGLES = {
  'apps/Deployment': ['paused', ['Pause', 'Paused. Changes are not rolled out until you resume.'], ['Resume', 'Resumed.']],
  '/Node': ['unschedulable', ['Cordon', 'Cordoned. No new pods are scheduled on this node.'], ['Uncordon', 'Uncordoned.']],
  'batch/CronJob': ['suspend', ['Suspend', 'Suspended. No jobs start until you resume.'], ['Resume', 'Resumed.']],
};

/** @type {(subject: Subject, signal: AbortSignal) => (HTMLElement | false | undefined)[]} */
export function actions(subject, signal) {
  const { kind, path, name } = subject;
  const toggled = TOGGLES[`${kind.group}/${kind.kind}`];
  const operation = (label, route) => act(label, async () =>
    (await operate(route, { path, generation: subject.object.metadata.generation })).message);

  return [
    kind.subresources.includes('scale') && scale(subject, signal),
    canRollOut(subject) && [operation('Restart', 'restart'), operation('Undo rollout', 'undo')],
    subject.is('batch', 'CronJob') && act('Run now', async () => (await operate('run', { path })).message),
    toggled && toggle(subject, signal, ...toggled),
    subject.is('', 'Node') && act('Drain', () => drain(name), { title: 'Cordons the node and evicts its pods' }),
    kind.verbs.includes('delete') && act('Delete', async () => {
      const { uid } = subject.object.metadata;
      if (!await askToConfirm(`Delete ${kind.kind} ${name}? Its dependents will be deleted too.`, 'Delete')) return null;
      await remove(path, { apiVersion: 'v1', kind: 'DeleteOptions', propagationPolicy: 'Background', preconditions: { uid } });
      return 'Deletion started.';
    }, { class: 'danger' }),
  ];
}

/**
 * Sets a field of the spec, unless it or the object is no longer the one that the user saw.
 * @param {string} path
 * @param {() => Promise<ApiObject>} read
 * @param {ApiObject} seen
 * @param {string} field
 * @param {number | boolean} value
 * @returns {Promise<ApiObject>}
 */
async function setField(path, read, seen, field, value) {
  for (let tries = 1; ; tries += 1) {
    const { metadata: { name, uid, resourceVersion }, spec } = await read();
    // The server omits 0 and false.
    if (uid !== seen.metadata.uid || Number(spec?.[field] ?? 0) !== Number(seen.spec?.[field] ?? 0)) {
      throw new Error(`${name} has changed since you saw it, so nothing was done. Check it, and try again.`);
    }
    try {
      return await patch(path, { metadata: { resourceVersion }, spec: { [field]: value } });
    } catch (error) {
      if (error.code !== 409 || tries === TRIES) throw error;
    }
  }
}

/** @type {(subject: Subject, signal: AbortSignal, field: string, on: string[], off: string[]) => HTMLElement} */
function toggle(subject, signal, field, on, off) {
  const button = act('', async () => {
    const { path, object } = subject;
    const wanted = !object.spec?.[field];
    await setField(path, () => get(path), object, field, wanted);
    return (wanted ? on : off)[1];
  });
  subject.each(signal, ({ spec }) => text(button, (spec?.[field] ? off : on)[0]));
  return button;
}

/**
 * The count of replicas. It follows the object until the user types, and works without permission to read the object.
 * @type {(subject: Subject, signal: AbortSignal) => HTMLElement}
 */
export function scale(subject, signal) {
  const path = `${subject.path}/scale`;
  // A custom resource may keep its count in any field.
  const isInSpec = subject.object && ['', 'apps'].includes(subject.kind.group);
  let latest = null;
  /** The version from which the user began to type. */
  let typedOver = null;

  const count = h('input', { type: 'number', min: 0, max: 100_000, 'aria-label': 'Replicas', oninput: () => { typedOver ??= latest; } });
  const show = (object) => {
    latest = object;
    if (!typedOver) count.value = object.spec?.replicas ?? 0;
    return object;
  };
  const read = () => get(path).catch((error) => (isInSpec && isForbidden(error) ? get(subject.path) : Promise.reject(error))).then(show);
  const button = act('Scale', async () => {
    const replicas = count.valueAsNumber;
    if (!Number.isInteger(replicas) || replicas < 0) throw new Error('Replicas must be a whole number, 0 or more.');
    try {
      show(await setField(path, read, typedOver ?? latest, 'replicas', replicas));
      return `Scaled to ${replicas} replicas.`;
    } finally {
      typedOver = null;
      show(latest);
    }
  });

  const note = noteOf();
  if (isInSpec) subject.each(signal, show);
  else {
    poll(SCALE_MS, signal, read, (error) => {
      report(note, error);
      for (const control of [count, button]) control.hidden = !latest || isForbidden(error);
    });
  }
  return h('div', { class: 'scale' }, count, button, note);
}

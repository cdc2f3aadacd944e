// An object's earlier versions: when each change was made, by whom, and its diff.

import { get } from "./api.js";
import { ago, h } from "./dom.js";
import { changes } from "./edit.js";
import { folded, slot } from "./slot.js";

const REREAD_MS = 60_000;
/** Metadata fields that the server maintains. */
const NOTED = ['generation', 'managedFields', 'resourceVersion'];

/** The user-specified part of an object as text, or '' if the version is no longer stored. */
function wanted(object) {
  if (!object) return '';
  const without = (map, ...names) => Object.fromEntries(Object.entries(map).filter(([name]) => !names.includes(name)));
  return JSON.stringify({ ...without(object, 'status'), metadata: without(object.metadata ?? {}, ...NOTED) }, null, 2);
}

/** @type {(subject: import('./subject.js').Subject, signal: AbortSignal) => HTMLElement} Lists the changes, newest first. */
export function versions(subject, signal) {
  const { kind, namespace, name, path } = subject;
  const called = `${namespace && `-n ${namespace} `}${kind.plural}${kind.group && `.${kind.group}`}/${name}`;
  const shown = slot();
  const change = (before, after) => h('div', null,
    h('p', null, ago(after.time), ` ago${after.by && `, by ${after.by}`}. To roll back: `, h('code', null, `phalanx rollback ${called} --to ${before.revision}`)),
    changes(wanted(before.object), wanted(after.object)));

  return folded('Earlier versions', signal, shown.element, (whileOpen) => subject.derive(shown, REREAD_MS, whileOpen, async () => {
    const all = (await get(`/phalanx/v1/history${path}`, { signal: whileOpen })).versions;
    const since = all.slice(1).map((version, at) => change(all[at], version)).reverse();
    return [since, h('p', { class: 'hint' }, since.length === 0 ? 'No changes are recorded.' : ['The recorded history starts ', ago(all[0].time), ' ago.'])];
  }));
}

// An object's earlier versions: when each change was made, by whom, and its diff.

import { operate } from "./api.js";
import { ago, h } from "./dom.js";
import { changes } from "./edit.js";
import { folded, slot } from "./slot.js";

const REREAD_MS = 60_000;

/** @type {(subject: import('./subject.js').Subject, signal: AbortSignal) => HTMLElement} Lists the changes, newest first. */
export function versions(subject, signal) {
  const { kind, namespace, name, path } = subject;
  const called = `${namespace && `-n ${namespace} `}${kind.plural}${kind.group && `.${kind.group}`}/${name}`;
  const shown = slot();
  const change = ({ time, by, undoneBy, diff }) => h('div', null,
    h('p', null, ago(time), ` ago${by ? `, by ${by}` : ''}. To roll back: `, h('code', null, `phalanx rollback ${called} --to ${undoneBy}`)),
    diff === null ? h('p', { class: 'hint' }, 'One of its versions is no longer stored.') : changes(diff));

  return folded('Earlier versions', signal, shown.element, (whileOpen) => subject.derive(shown, REREAD_MS, whileOpen, async () => {
    const { since, changes: all } = await operate('history', { path }, whileOpen);
    return [all.map(change), h('p', { class: 'hint' }, all.length === 0 ? 'No changes are recorded.' : ['The recorded history starts ', ago(since), ' ago.'])];
  }));
}

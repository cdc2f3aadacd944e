// An object's earlier versions: when each change was made, by whom, and its diff.

import { get } from "./api.js";
import { diff, hunks } from "./diff.js";
import { age, fill, h } from "./dom.js";
import { changes } from "./edit.js";

/** Metadata fields that the server maintains. */
const NOTED = ['generation', 'managedFields', 'resourceVersion'];

/** The user-specified part of an object as text, or '' if the version is no longer stored. */
function wanted(object) {
  if (!object) return '';
  const without = (map, ...names) => Object.fromEntries(Object.entries(map).filter(([name]) => !names.includes(name)));
  return JSON.stringify({ ...without(object, 'status'), metadata: without(object.metadata ?? {}, ...NOTED) }, null, 2);
}

/** Lists the changes of the object at `path`, newest first. `called` is the object's name on the command line. */
export function versions(path, called) {
  const shown = h('div', { class: 'stack' });
  const place = h('details', { class: 'card', ontoggle: () => place.open && !shown.firstChild && read() },
    h('summary', null, h('h2', null, 'Earlier versions')), shown);

  async function read() {
    try {
      const all = (await get(`/phalanx/v1/history${path}`)).versions;
      const since = all.slice(1).map((version, at) => change(all[at], version)).reverse();
      fill(shown, since, h('p', { class: 'hint' }, since.length === 0
        ? 'No changes are recorded.'
        : `The recorded history starts ${age(all[0].time)} ago.`));
    } catch (error) {
      fill(shown, h('p', { class: 'hint' }, `Not available: ${error.message}`));
    }
  }

  function change(before, after) {
    const lines = hunks(diff(wanted(before.object), wanted(after.object)));
    return h('div', null, h('p', null, `${age(after.time)} ago${after.by && `, by ${after.by}`}. To roll back: `,
      h('code', null, `phalanx rollback ${called} --to ${before.revision}`)), changes(lines));
  }

  return place;
}

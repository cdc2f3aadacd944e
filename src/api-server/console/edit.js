// The YAML view and editor. A dry run shows the changes as the server would store them before they are saved.

import { accept, getText, put } from "./api.js";
import { diff, hunks } from "./diff.js";
import { act, fill, h, notify } from "./dom.js";
import { sameButStatus, withoutManagedFields, withVersionOf } from "./yaml.js";

const CHECKED = 'fieldValidation=Strict';
/** The number of attempts to save an object whose status keeps changing. */
const TRIES = 4;

/**
 * The YAML view of the object at `path`. `editable` enables the editor. `apart` means that status is a subresource,
 * which edits never write.
 */
export function yaml(path, editable, apart) {
  const shown = h('div');
  const place = h('details', { class: 'card', ontoggle: () => place.open && !shown.firstChild && read() },
    h('summary', null, h('h2', null, 'YAML')), shown);
  const fail = (error) => fill(shown, h('p', { class: 'trouble', role: 'alert' }, error.message));

  async function read() {
    try {
      const text = withoutManagedFields(await getText(path, { as: accept.yaml }));
      fill(shown, h('div', { class: 'row' }, editable && h('button', { type: 'button', onclick: () => edit(text) }, 'Edit'),
        act('Copy', async () => {
          await navigator.clipboard.writeText(text);
          return 'Copied.';
        }),
        h('button', { type: 'button', onclick: read }, 'Reload')), h('pre', { class: 'yaml', tabindex: 0 }, text));
    } catch (error) {
      fail(error);
    }
  }

  function edit(before) {
    const area = h('textarea', { class: 'yaml', 'aria-label': 'YAML', spellcheck: 'false',
      rows: Math.min(40, before.split('\n').length + 2), oninput: () => {
      save.hidden = true;
      fill(result);
    } });
    area.value = before;
    const result = h('div', { 'aria-live': 'polite' });
    /** If only the status has changed on the server, moves the edit to the current resourceVersion and returns true. */
    const renew = async () => {
      const now = withoutManagedFields(await getText(path, { as: accept.yaml }));
      if (!apart || !sameButStatus(before, now)) return false;
      area.value = withVersionOf(area.value, now);
      before = now;
      return true;
    };
    const send = async (parameters, tries = TRIES) => {
      try {
        return withoutManagedFields(await put(`${path}?${parameters}`, area.value, accept.yaml, accept.yaml));
      } catch (error) {
        if (error.code === 409 && tries > 1 && await renew().catch(() => false)) return send(parameters, tries - 1);
        save.hidden = true;
        fill(result, h('div', { class: 'trouble', role: 'alert' },
          h('p', null, error.code === 409 ? 'The object has changed since you opened it. Copy your changes, then cancel and edit it again.' : error.message),
          error.causes?.length > 1 && h('ul', null, error.causes.map((cause) => h('li', null, `${cause.field}: ${cause.message}`)))));
        return null;
      }
    };
    const check = act('Check', async () => {
      const after = await send(`dryRun=All&${CHECKED}`);
      if (after === null) return;
      const lines = hunks(diff(before, after));
      save.hidden = lines.length === 0;
      fill(result, lines.length === 0 ? h('p', { class: 'hint' }, 'The server would change nothing.') : changes(lines));
    });
    const save = act('Save', async () => {
      if (await send(CHECKED) === null) return null;
      await read();
      return 'Saved.';
    }, { class: 'main', hidden: true });
    fill(shown, h('div', { class: 'row' }, check, save, h('button', { type: 'button', onclick: read }, 'Cancel')), result, area);
    area.focus();
    notify('Press Check to preview your changes as the server would store them.');
  }

  return place;
}

const WORDS = { '+': 'added: ', '-': 'removed: ' };

/** Renders the result of `hunks`. */
export function changes(lines) {
  return h('pre', { class: 'diff', tabindex: 0, 'aria-label': 'Changes' }, lines.map((line) => (line === null
    ? h('div', { class: 'hint' }, '⋯')
    : h('div', { class: { '+': 'added', '-': 'removed' }[line[0]] }, h('span', { class: 'unseen' }, WORDS[line[0]]), `${line[0]} ${line[1]}`))));
}

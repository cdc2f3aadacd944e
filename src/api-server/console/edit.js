// The YAML view and editor. A dry run shows the changes as the server would store them before they are saved.

import { operate } from "./api.js";
import { act, fill, h, notify, text } from "./dom.js";
import { folded, slot } from "./slot.js";

const REREAD_MS = 60_000;
const KINDS = { '+': 'added', '-': 'removed' };
/** The unsaved edits by path. They may contain Secrets, so they are not stored. */
const drafts = new Map();

/** @type {(subject: import('./subject.js').Subject, signal: AbortSignal) => HTMLElement} */
export function yaml(subject, signal) {
  const { path, kind } = subject;
  const shown = slot();
  const editing = h('div');
  let latest = null;

  const edit = (opened = latest) => {
    shown.element.hidden = true;
    editor(editing, path, opened, () => {
      drafts.delete(path);
      fill(editing);
      shown.element.hidden = false;
    });
  };
  const copy = async () => {
    await navigator.clipboard.writeText(latest.yaml);
    return 'Copied.';
  };
  // Only the text is replaced, so that a change takes neither a click nor the focus from the buttons.
  const source = h('pre', { class: 'yaml', tabindex: 0 });
  const view = h('div', null, h('div', { class: 'row' }, kind.verbs.includes('update') && act('Edit', edit), act('Copy', copy)), source);
  const target = { ...shown, show: () => shown.element.contains(view) || shown.show(view) };

  const card = folded('YAML', signal, [shown.element, editing], (whileOpen) => subject.derive(target, REREAD_MS, whileOpen, async () => {
    latest = await operate('show', { path }, whileOpen);
    text(source, latest.yaml);
  }));
  card.open = drafts.has(path);
  if (card.open) edit(drafts.get(path));
  return card;
}

/** @type {(place: HTMLElement, path: string, opened: {yaml: string, seen: string}, close: () => void) => void} */
function editor(place, path, { yaml: original, seen }, close) {
  const result = h('div', { 'aria-live': 'polite' });
  const reset = (...content) => {
    save.hidden = true;
    fill(result, content);
  };
  const area = h('textarea', { class: 'yaml', 'aria-label': 'YAML', spellcheck: 'false', value: original,
    rows: Math.min(40, original.split('\n').length + 2), oninput() {
      drafts.set(path, { yaml: area.value, seen });
      reset();
    } });
  const send = (dryRun) => operate('edit', { path, text: area.value, seen, dryRun }).catch((error) => {
    const conflict = 'The object has changed since you opened it. Copy your changes, then cancel and edit it again.';
    reset(h('p', { class: 'trouble', role: 'alert' }, error.code === 409 ? conflict : error.message));
  });

  const check = act('Check', async () => {
    const checked = area.value;
    const answer = await send(true);
    if (!answer || area.value !== checked) return;
    save.hidden = answer.diff === '';
    fill(result, save.hidden ? h('p', { class: 'hint' }, 'The server would change nothing.') : changes(answer.diff));
  });
  const save = act('Save', async () => {
    if (!await send(false)) return null;
    close();
    return 'Saved.';
  }, { class: 'main', hidden: true });

  fill(place, h('div', { class: 'row' }, check, save, act('Cancel', close)), result, area);
  area.focus();
  notify('Press Check to preview your changes as the server would store them.');
}

/** @type {(diff: string) => HTMLElement} Shows a unified diff. */
export function changes(diff) {
  return h('pre', { class: 'diff', tabindex: 0, 'aria-label': 'Changes' }, diff.split('\n').filter(Boolean).map((line) => (line.startsWith('@@')
    ? h('div', { class: 'hint' }, '⋯')
    : h('div', { class: KINDS[line[0]] }, KINDS[line[0]] && h('span', { class: 'unseen' }, `${KINDS[line[0]]}: `), `${line[0]} ${line.slice(1)}`))));
}

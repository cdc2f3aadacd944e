// The page that applies manifests. It sends the text as it is, and applies only what it has previewed.

import { context, namespace, operate, pageOf } from "./api.js";
import { act, fill, h } from "./dom.js";
import { changes } from "./edit.js";

const DRAFT = `phalanx-draft/${context ?? ''}`;

/** @type {(result: Record<string, any>, isPreview: boolean, space: string) => HTMLElement} */
function item({ error, display, action, warnings, diff, unchecked, ...object }, isPreview, space) {
  if (error) return h('li', { class: 'trouble' }, h('p', null, error));

  const exists = !isPreview || action !== 'created';
  const tense = action === 'unchanged' ? 'is ' : 'would be ';
  const elsewhere = object.namespace && object.namespace !== space && `In the namespace ${object.namespace}`;
  return h('li', null,
    h('p', null, exists ? h('a', { href: pageOf(object, object.namespace, object.name) }, display) : display, ' ', isPreview && tense, action),
    [elsewhere, ...warnings, unchecked].filter(Boolean).map((line) => h('p', { class: 'hint' }, line)),
    diff && changes(diff));
}

/** @param {HTMLElement} place */
export function apply(place) {
  const space = namespace() || 'default';
  const result = h('ul', { class: 'applied', 'aria-live': 'polite' });
  const total = h('p', { role: 'status' });
  /** What the preview on the page was made against. */
  let seen = [];

  const oninput = () => {
    confirm.hidden = true;
    fill(result);
    fill(total);
    try {
      sessionStorage.setItem(DRAFT, area.value);
    } catch {
      // The text exceeds the quota, and an earlier draft must not come back in its place.
      sessionStorage.removeItem(DRAFT);
    }
  };
  const area = h('textarea', { class: 'yaml', 'aria-label': 'Manifests', spellcheck: 'false', rows: 24, oninput,
    value: sessionStorage.getItem(DRAFT) ?? '', placeholder: 'apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: settings\n---\n…' });

  async function send(isPreview) {
    if (result.getAttribute('aria-busy')) return;
    const text = area.value;
    confirm.hidden = true;
    fill(total);
    fill(result).setAttribute('aria-busy', 'true');
    const { documents } = await operate('apply', { text, namespace: space, seen: isPreview ? undefined : seen })
      .catch((error) => ({ documents: [{ error: error.message }] }));
    result.removeAttribute('aria-busy');
    if (isPreview && text !== area.value) return;

    seen = documents.map((one) => (one.error || one.unchecked ? null : one.seen));
    confirm.hidden = !isPreview || documents.every(({ error }) => error);
    fill(result, documents.map((one) => item(one, isPreview, space)));
    const counts = Map.groupBy(documents, ({ action }) => action ?? 'failed');
    const summary = [...counts].map(([action, { length }]) => h('span', { class: action === 'failed' && 'trouble' }, ` ${length} ${action}.`));
    if (documents.length > 1) fill(total, isPreview && 'Preview:', summary);
  }

  const confirm = act('Apply', () => send(false), { class: 'main', hidden: true });
  place.append(h('div', { class: 'row' }, h('h1', null, 'Apply'), act('Check', () => send(true)), confirm),
    h('p', { class: 'hint' }, `Manifests as YAML or JSON. Those without a namespace go to ${space}. Check shows what would change.`), total, result, area);
  area.focus();
}

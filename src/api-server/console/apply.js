// The page that applies manifests. The server parses them, and a dry run previews the result.

import { accept, ApiError, credentials, fetchWithRetry, kindOf, namespace, pageOf, pathOf } from "./api.js";
import { act, fill, h } from "./dom.js";
import { documents, isCompose } from "./yaml.js";

const TYPE = 'application/apply-patch+yaml';
const PARAMETERS = 'fieldManager=console&fieldValidation=Strict';

/** Applies a manifest and returns whether the object was created. Applying is idempotent, so retries are safe. */
function send(path, body, isDryRun) {
  const headers = { Accept: accept.json, 'Content-Type': TYPE, ...credentials() };
  const request = { method: 'PATCH', headers, body, cache: 'no-store' };
  return fetchWithRetry(`${path}?${PARAMETERS}${isDryRun ? '&dryRun=All' : ''}`, request, async (answer) => {
    if (answer.ok) return answer.status === 201;
    throw new ApiError(answer.status, await answer.json().catch(() => null));
  });
}

/** Applies one document and returns a list item with the result. */
async function one({ text, apiVersion, kind: name, name: called, namespace: space }, isDryRun) {
  if (!name && isCompose(text)) {
    return h('li', { class: 'trouble' }, 'This is a Compose file, and the console applies only Kubernetes manifests. Save it as compose.yaml, and run ',
      h('code', null, 'phalanx apply -f compose.yaml'), ' in its directory.');
  }

  const about = `${name || 'Not a manifest'} ${called}`.trim();
  try {
    if (!name || !apiVersion) throw new Error(`it needs a line that starts with “${name ? 'apiVersion' : 'kind'}:”`);
    const [version, group = ''] = apiVersion.split('/').reverse();
    const known = await kindOf(group, name);
    if (!known) throw new Error(`the cluster serves no ${name} of ${apiVersion}`);
    if (!called) throw new Error('metadata.name is missing');
    const place = known.namespaced ? space || namespace() || 'default' : '';
    // Use the manifest's API version, not the preferred one.
    const isNew = await send(pathOf({ ...known, version }, place, called), text, isDryRun);
    const done = isDryRun ? (isNew ? 'would be created' : 'would be configured') : (isNew ? 'was created' : 'was configured');
    return h('li', null, isDryRun && isNew ? about : h('a', { href: pageOf(known, place, called) }, about), ` ${done}.`);
  } catch (error) {
    return h('li', { class: 'trouble' }, `${about}: ${error.message}`);
  }
}

export async function apply(place) {
  const result = h('ul', { class: 'applied', 'aria-live': 'polite' });
  const area = h('textarea', { class: 'yaml', 'aria-label': 'Manifests', spellcheck: 'false', rows: 24,
    placeholder: 'apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: settings\n---\n…', oninput: () => fill(result) });
  const each = (isDryRun) => async () => {
    const all = documents(area.value);
    if (all.length === 0) throw new Error('There is nothing to apply yet.');
    fill(result);
    // Apply in order, because later objects may depend on earlier ones.
    for (const document of all) result.append(await one(document, isDryRun));
  };
  place.append(h('div', { class: 'row' }, h('h1', null, 'Apply'), act('Check', each(true)), act('Apply', each(false), { class: 'main' })),
    h('p', { class: 'hint' }, 'Manifests as YAML, separated by ---. Existing objects are updated to match.'), result, area);
  area.focus();
}

// The choice of the namespace that pages show.

import { chooseNamespace, get, homeNamespace, isForbidden, isNamespaceChosen, namespace, post } from "./api.js";
import { fill, h } from "./dom.js";
import { follow } from "./live.js";

const REVIEW = { apiVersion: 'authentication.k8s.io/v1', kind: 'SelfSubjectReview' };

/** @type {() => Promise<string>} The namespace of the user's ServiceAccount, or else that of the kubeconfig. */
async function ownNamespace() {
  // Any user can still type a namespace if the server does not say who they are.
  const review = await post(`/apis/${REVIEW.apiVersion}/selfsubjectreviews`, REVIEW).catch(() => null);
  return /^system:serviceaccount:([^:]+):/.exec(review?.status?.userInfo?.username)?.[1] ?? homeNamespace();
}

/** @type {() => Promise<void>} Selects all namespaces if the user may list pods in all of them, else the user's own. */
export async function settle() {
  if (isNamespaceChosen()) return;
  try {
    await get('/api/v1/pods?limit=1');
    chooseNamespace('');
  } catch (error) {
    // The page reports any other failure.
    if (isForbidden(error)) chooseNamespace(await ownNamespace());
  }
}

/** @type {(signal: AbortSignal, changed: () => void) => HTMLElement} */
export function namespaceChooser(signal, changed) {
  let names = [];
  let own = null;
  let offered = null;

  const choose = (name) => {
    chooseNamespace(name);
    draw();
    changed();
  };
  const select = h('select', { 'aria-label': 'Namespace', onchange: () => choose(select.value) });
  const other = h('input', { 'aria-label': 'Other namespace', placeholder: 'Other namespace', autocapitalize: 'none', hidden: true,
    title: 'You may not list namespaces', onchange: () => {
      if (other.value.trim()) choose(other.value.trim());
      other.value = '';
    } });
  // A note beside the list would move the page.
  const note = h('option', { class: 'stale', disabled: true, hidden: true }, 'Not current');

  function draw() {
    const all = [...new Set([...names, namespace()])].filter(Boolean).sort();
    // Do not disturb an open dropdown if nothing changed.
    if (offered !== all.join()) fill(select, h('option', { value: '' }, 'All namespaces'), all.map((name) => h('option', { value: name }, name)), note);
    offered = all.join();
    select.value = namespace();
  }

  draw();
  follow('/api/v1/namespaces', {
    signal,
    changed(_, rows) {
      names = [...rows.values()].map(({ name }) => name);
      draw();
    },
    async failed(error) {
      other.hidden = !isForbidden(error);
      note.hidden = !error || !other.hidden;
      if (other.hidden) return;
      names = [await (own ??= ownNamespace())];
      draw();
    },
  });
  return h('div', { class: 'namespaces' }, select, other);
}

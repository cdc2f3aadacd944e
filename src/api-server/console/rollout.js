// Workload rollouts: progress and rollback.

import { get, patch, query } from "./api.js";
import { selectorText } from "./cells.js";
import { act, age, fill, h } from "./dom.js";

const REVISION = 'deployment.kubernetes.io/revision';
const HASH = 'pod-template-hash';

export const canRollOut = (kind) => kind.group === 'apps' && ['Deployment', 'StatefulSet', 'DaemonSet'].includes(kind.kind);

/** Shows how many pods are desired, up to date and Ready. */
export function rollout(kind, { metadata, spec = {}, status = {} }) {
  const wanted = (kind.kind === 'DaemonSet' ? status.desiredNumberScheduled : spec.replicas) ?? 0;
  const updated = (kind.kind === 'DaemonSet' ? status.updatedNumberScheduled : status.updatedReplicas) ?? 0;
  const ready = (kind.kind === 'DaemonSet' ? status.numberReady : status.readyReplicas) ?? 0;
  const seen = (status.observedGeneration ?? 0) >= (metadata.generation ?? 0);
  const done = seen && updated >= wanted && ready >= wanted;
  const headline = spec.paused ? 'Paused' : done ? 'Rollout complete' : seen && updated >= wanted ? 'Waiting for pods to be Ready' : 'Rolling out';
  const bar = (title, count) => h('label', null, `${title} ${count} of ${wanted} `,
    h('progress', { max: Math.max(wanted, 1), value: wanted === 0 ? 1 : Math.min(count, wanted) }));
  const stuck = status.conditions?.find((one) => one.type === 'Progressing' && one.status === 'False');
  return h('section', { class: 'card row rollout' },
    h('strong', null, headline),
    bar('Up to date', updated), bar('Ready', ready), stuck && h('span', { class: 'trouble' }, stuck.message));
}

/** The workload's original template, from a ReplicaSet or ControllerRevision. */
function templateOf(keeper) {
  const template = structuredClone(keeper.spec?.template ?? keeper.data.spec.template);
  delete template.$patch;
  if (template.metadata?.labels) delete template.metadata.labels[HASH];
  return template;
}

const numberOf = (keeper) => Number(keeper.revision ?? keeper.metadata.annotations?.[REVISION] ?? 0);

/** A workload's revisions, newest first: ReplicaSets for a Deployment, ControllerRevisions otherwise. */
async function keepersOf(path, workload) {
  const keepers = path.replace(/\/([^/]+)\/[^/]+$/, (_, plural) => (plural === 'deployments' ? '/replicasets' : '/controllerrevisions'));
  const { items } = await get(keepers + query({ labelSelector: selectorText(workload.spec.selector) }));
  const own = items.filter((keeper) => keeper.metadata.ownerReferences?.some((owner) => owner.uid === workload.metadata.uid));
  return own.sort((a, b) => numberOf(b) - numberOf(a));
}

async function goBack(path, workload, keeper) {
  if (workload.spec.paused) throw new Error('This Deployment is paused: resume it first.');
  // Fail if the spec has changed since it was read. Test the generation, because resourceVersion also changes with each
  // pod of a rollout.
  await patch(path, [
    { op: 'test', path: '/metadata/generation', value: workload.metadata.generation },
    { op: 'replace', path: '/spec/template', value: templateOf(keeper) },
  ]);
  return `Rolled back to revision ${numberOf(keeper)}.`;
}

/** Rolls back to the previous revision. */
export async function undo(path, workload) {
  const own = await keepersOf(path, workload);
  if (own.length < 2) throw new Error('There is no earlier revision to roll back to.');
  return goBack(path, workload, own[1]);
}

/** Lists all revisions with their images and a rollback button. `known()` returns the current workload. */
export function revisions(path, known) {
  const shown = h('ul');
  const place = h('details', { class: 'card', ontoggle: () => place.open && read() },
    h('summary', null, h('h2', null, 'Revisions')), h('div', null, shown));

  async function read() {
    try {
      const images = (keeper) => templateOf(keeper).spec.containers.map(({ image }) => image).join(', ');
      fill(shown, (await keepersOf(path, known())).map((keeper, at) => h('li', null,
        `${numberOf(keeper)}, ${age(keeper.metadata.creationTimestamp)} ago: ${images(keeper)} `,
        at > 0 && act(`Roll back to ${numberOf(keeper)}`, async () => {
          const done = await goBack(path, known(), keeper);
          read();
          return done;
        }))));
    } catch (error) {
      fill(shown, h('li', { class: 'trouble' }, error.message));
    }
  }

  return place;
}

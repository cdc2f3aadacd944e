// Actions that take more than a simple request: draining a node, and running a CronJob manually.

import { get, NODE, patch, pathOf, POD, post, query } from "./api.js";
import { recordOf, VOLUME } from "./details.js";
import { askToConfirm, notify } from "./dom.js";

/** How long a drain waits for pods that cannot be evicted yet or do not terminate. */
const DRAIN_TIMEOUT_MS = 300_000;
const RETRY_MS = 500;
/** Marks a mirror pod, which only its node can stop. */
const MIRROR = 'kubernetes.io/config.mirror';

const controller = ({ metadata }) => metadata.ownerReferences?.find((owner) => owner.controller);
const isToLeave = (pod) => controller(pod)?.kind !== 'DaemonSet' && !pod.metadata.annotations?.[MIRROR]
  && !['Succeeded', 'Failed'].includes(pod.status?.phase);

/** The replicated volumes of these pods whose primary is on a node. A user who may not list volumes can still drain. */
async function primaries(node, pods) {
  const claims = pods.flatMap(({ metadata, spec }) =>
    (spec?.volumes ?? []).flatMap(({ persistentVolumeClaim: claim }) => (claim ? [`${metadata.namespace}/${claim.claimName}`] : [])));
  if (claims.length === 0) return [];

  const { items } = await get(pathOf(VOLUME, '')).catch((error) => (error.code === 403 ? { items: [] } : Promise.reject(error)));
  return items
    .filter(({ status }) => status?.phase === 'Bound')
    .map((volume) => ({ claim: `${volume.spec.claimRef.namespace}/${volume.spec.claimRef.name}`, record: recordOf(volume) }))
    .filter(({ claim, record }) => record?.primary.node === node && claims.includes(claim));
}

/** Cordons a node and evicts its pods, respecting disruption budgets. Continues if the user opens another page. */
export async function drain(node) {
  const pods = async () => (await get(pathOf(POD, '') + query({ fieldSelector: `spec.nodeName=${node}` }))).items.filter(isToLeave);
  const leaving = await pods();
  // Only the command checks whether the standby can run the pod, and waits for the handover.
  const replicated = (await primaries(node, leaving)).map(({ claim }) => claim);
  if (replicated.length > 0) {
    throw new Error(`Run \`phalanx drain ${node}\` instead, which hands over these replicated volumes: ${replicated.join(', ')}.`);
  }

  const lost = leaving.filter((pod) => !controller(pod)).map(({ metadata }) => metadata.name);
  const warning = lost.length > 0 ? ` These pods have no controller and will not be replaced: ${lost.join(', ')}.` : '';
  if (!await askToConfirm(`Evict all pods from ${node}?${warning}`, 'Drain')) return null;
  await patch(pathOf(NODE, '', node), { spec: { unschedulable: true } });
  const begun = performance.now();
  for (;;) {
    const left = await pods();
    if (left.length === 0) return `All pods have left ${node}.`;
    let held = '';
    for (const { metadata: { name, namespace, deletionTimestamp } } of left) {
      if (deletionTimestamp) continue;
      try {
        await post(`${pathOf(POD, namespace, name)}/eviction`, { apiVersion: 'policy/v1', kind: 'Eviction', metadata: { name, namespace } });
      } catch (error) {
        // 404: the pod is already gone. 429: its budget allows no eviction now.
        if (![404, 429].includes(error.code)) throw error;
        if (error.code === 429) held = ` ${name} cannot be evicted yet: ${error.message}`;
      }
    }
    if (performance.now() - begun > DRAIN_TIMEOUT_MS) throw new Error(`${left.length} pods are still on ${node}.${held}`);
    notify(`${left.length} pods are leaving ${node}.${held}`);
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

/** Creates a Job from a CronJob's template. */
export async function runNow({ metadata: { name, namespace, uid }, spec: { jobTemplate } }) {
  const { labels, annotations } = jobTemplate.metadata ?? {};
  const owner = { apiVersion: 'batch/v1', kind: 'CronJob', name, uid, controller: true };
  const made = await post(`/apis/batch/v1/namespaces/${encodeURIComponent(namespace)}/jobs`, {
    apiVersion: 'batch/v1', kind: 'Job', spec: jobTemplate.spec,
    metadata: { generateName: `${name}-manual-`, labels, annotations: { ...annotations, 'cronjob.kubernetes.io/instantiate': 'manual' },
      ownerReferences: [owner] },
  });
  return `Job ${made.metadata.name} created.`;
}

// The page of one object: its details and actions.

import { get, kindOf, NODE, pageOf, patch, pathOf, POD, query, remove } from "./api.js";
import { selectorText } from "./cells.js";
import { details } from "./details.js";
import { act, age, askToConfirm, definitions, fill, h, renew, rowsOf } from "./dom.js";
import { yaml } from "./edit.js";
import { exec } from "./exec.js";
import { table } from "./lists.js";
import { poll } from "./live.js";
import { allLogs, logs } from "./logs.js";
import { canRollOut, revisions, rollout, undo } from "./rollout.js";
import { drain, runNow } from "./tasks.js";
import { treePageOf } from "./tree_table.js";
import { processes, usage, uses } from "./usage.js";
import { versions } from "./versions.js";

const REFRESH_MS = 1_500;
/** How often resource usage is fetched. */
const USED_MS = 10_000;
/** How often problems are fetched for an unchanged object. Their cause may be another object. */
const PROBLEMS_MS = 10_000;
const EVENTS_SHOWN = 100;
const PAST_SHOWN = 5;
/** The maximum number of a Service's pods whose commands are shown. */
const PROGRAMS_MAX = 500;
/** The maximum number of machines queried for the processes behind a Service. */
const MACHINES_MAX = 20;

export async function object(place, signal, group, plural, space, name) {
  const kind = await kindOf(group === 'core' ? '' : group, plural);
  if (!kind || !name) throw new Error(`the cluster serves no ${plural} of ${group}`);
  const namespace = space === '-' ? '' : space;
  const path = pathOf(kind, namespace, name);
  let known = await get(path, { signal });

  const [facts, behind, happened, states] = [1, 2, 3, 4].map(() => h('div', { class: 'stack' }));
  const obstacle = h('h2', null, 'Problems');
  const answer = h('div');
  const why = h('section', { class: 'card why', hidden: true }, obstacle, answer);
  const gone = h('p', { class: 'trouble', role: 'alert', hidden: true }, 'This object no longer exists.');
  fill(place, h('div', { class: 'row' }, h('h1', null, h('small', null, `${kind.kind} ${namespace && `${namespace}/`}`), name),
    ...actions(kind, path, () => known)), gone, why);
  details(place, signal, kind, () => known);
  place.append(facts);
  if (kind.kind === 'Pod' && !kind.group) place.append(logs(known, signal), exec(known, signal));
  place.append(behind, happened, states, yaml(path, kind.verbs.includes('update'), kind.subresources.includes('status')),
    versions(path, `${namespace && `-n ${namespace} `}${kind.plural}${kind.group && `.${kind.group}`}/${name}`));
  if (canRollOut(kind)) place.append(revisions(path, () => known));
  const selector = kind.kind === 'Service' ? { matchLabels: known.spec?.selector } : known.spec?.selector;
  if (namespace && selectorText(selector)) place.append(allLogs(namespace, selectorText(selector), signal));
  const more = related(kind, known, behind, signal);

  let explainedAt = 0;
  const explain = async () => {
    explainedAt = Date.now();
    try {
      const { obstacles, well, past } = await get(`/phalanx/v1/why${path}`, { signal });
      obstacle.hidden = obstacles.length === 0;
      why.classList.toggle('problems', obstacles.length > 0);
      renew(answer, h('div', null, obstacles.map(({ says, evidence }) => [h('p', null, says), lines(evidence)]), well && h('p', null, well),
        lines(past.slice(-PAST_SHOWN).map(({ at, message }) => `${age(at)} ago: ${message}`))));
      why.hidden = false;
    } catch {
      why.hidden = true;
    }
  };

  let last = '';
  const draw = () => {
    const now = JSON.stringify(known.status ?? null) + known.metadata.resourceVersion;
    if (now !== last || Date.now() - explainedAt >= PROBLEMS_MS) explain();
    // Skip the redraw if nothing changed, so that a text selection survives.
    if (now === last) return;
    last = now;
    fill(facts, ...summary(kind, known));
    fill(states, known.status?.conditions?.length > 0 && conditions(known.status.conditions));
  };
  draw();
  const refreshing = poll(REFRESH_MS, signal, async () => {
    try {
      known = await get(path, { signal });
      gone.hidden = true;
    } catch (error) {
      gone.hidden = error.code !== 404;
      throw error;
    }
    draw();
    fill(happened, await eventsOf(kind, known, signal));
  });
  await Promise.all([more, refreshing]);
}

const lines = (all) => all.length > 0 && h('ul', { class: 'evidence' }, all.map((line) => h('li', null, line)));

// ---- actions ----

function actions(kind, path, known) {
  const is = (group, ...names) => kind.group === group && names.includes(kind.kind);
  const found = [];
  if (kind.subresources.includes('scale')) {
    const count = h('input', { type: 'number', min: 0, max: 100_000, value: known().spec?.replicas ?? 0, 'aria-label': 'Replicas' });
    found.push(h('span', { class: 'scale' }, count, act('Scale', async () => {
      const replicas = count.valueAsNumber;
      if (!Number.isInteger(replicas) || replicas < 0) throw new Error('Replicas must be a whole number, 0 or more.');
      await patch(`${path}/scale`, { spec: { replicas } });
      return `Scaled to ${replicas} replicas.`;
    })));
  }
  if (canRollOut(kind)) {
    found.push(act('Restart', async () => {
      const at = { 'kubectl.kubernetes.io/restartedAt': new Date().toISOString() };
      await patch(path, { spec: { template: { metadata: { annotations: at } } } });
      return 'Rolling restart started.';
    }));
  }
  if (canRollOut(kind)) found.push(act('Undo rollout', () => undo(path, known())));
  if (is('apps', 'Deployment')) {
    found.push(act('Pause / resume', async () => {
      const paused = !known().spec?.paused;
      await patch(path, { spec: { paused: paused || null } });
      return paused ? 'Paused. Changes are not rolled out until you resume.' : 'Resumed.';
    }, { title: 'Pauses or resumes rollouts' }));
  }
  if (is('', 'Node')) {
    found.push(act('Cordon / uncordon', async () => {
      const unschedulable = !known().spec?.unschedulable;
      await patch(path, { spec: { unschedulable: unschedulable || null } });
      return unschedulable ? 'Cordoned. No new pods are scheduled on this node.' : 'Uncordoned.';
    }, { title: 'Stops or resumes scheduling pods on this node' }));
    found.push(act('Drain', () => drain(known().metadata.name), { title: 'Cordons the node and evicts its pods' }));
  }
  if (is('batch', 'CronJob')) {
    found.push(act('Run now', () => runNow(known())), act('Suspend / resume', async () => {
      const suspend = !known().spec?.suspend;
      await patch(path, { spec: { suspend } });
      return suspend ? 'Suspended. No jobs start until you resume.' : 'Resumed.';
    }));
  }
  if (kind.verbs.includes('delete')) {
    found.push(act('Delete', async () => {
      if (!await askToConfirm(`Delete ${kind.kind} ${known().metadata.name}? Its dependents will be deleted too.`, 'Delete')) return null;
      await remove(`${path}?propagationPolicy=Background`);
      return 'Deletion started.';
    }, { class: 'danger' }));
  }
  return found;
}

// ---- details ----

function summary(kind, known) {
  const { metadata, spec = {}, status = {} } = known;
  const owner = metadata.ownerReferences?.find((owner) => owner.controller);
  const pairs = (map) => Object.entries(map ?? {}).map(([key, value]) => h('code', { class: 'pair' }, value === '' ? key : `${key}=${value}`));
  const rows = [
    metadata.deletionTimestamp && ['Being deleted',
      [`for ${age(metadata.deletionTimestamp)}`, metadata.finalizers?.length > 0 && `; waiting for ${metadata.finalizers.join(', ')}`]],
    ['Age', h('span', { title: metadata.creationTimestamp }, age(metadata.creationTimestamp))],
    owner && ['Owner', ownerLink(owner, metadata.namespace)],
    kind.kind === 'Pod' && spec.nodeName && ['Node', h('a', { href: pageOf(NODE, '', spec.nodeName) }, spec.nodeName)],
    kind.kind === 'Pod' && spec.nodeName && ['Supervision',
      h('a', { href: treePageOf(spec.nodeName, `agent/pods/${metadata.namespace}_${metadata.name}`) }, 'Its branch of the tree')],
    kind.kind === 'Pod' && ['State', [status.phase, status.reason && `: ${status.reason}`, status.message && `: ${status.message}`]],
    spec.unschedulable && ['Scheduling', 'disabled (cordoned)'],
    kind.kind === 'Service' && !kind.group && ['DNS name', h('code', null, `${metadata.name}.${metadata.namespace}.svc`)],
    (status.podIP || spec.clusterIP) && ['Address', status.podIP || spec.clusterIP],
    kind.kind === 'Service' && spec.ports && ['Ports', spec.ports.map(portOf).join(', ')],
    Array.isArray(spec.template?.spec?.containers) && ['Images', spec.template.spec.containers.map(({ image }) => image).join(', ')],
    metadata.labels && ['Labels', pairs(metadata.labels)],
    kind.kind === 'Service' && ['Selector', spec.selector ? pairs(spec.selector) : 'none'],
  ];
  const parts = [h('section', { class: 'card' }, definitions(rows))];
  if (canRollOut(kind)) parts.unshift(rollout(kind, known));
  if (kind.kind === 'Pod' && !kind.group) parts.push(containers(known));
  return parts;
}

const portOf = ({ port, targetPort, protocol = 'TCP' }) => `${port}${targetPort && targetPort !== port ? ` to ${targetPort}` : ''}/${protocol}`;

function ownerLink(owner, namespace) {
  const link = h('a', null, `${owner.kind} ${owner.name}`);
  const [group] = owner.apiVersion.includes('/') ? owner.apiVersion.split('/') : [''];
  kindOf(group, owner.kind).then((kind) => kind && link.setAttribute('href', pageOf(kind, kind.namespaced ? namespace : '', owner.name)), () => {});
  return link;
}

function containers(pod) {
  const stateOf = (state) => {
    if (state?.running) return `running for ${age(state.running.startedAt)}`;
    const ended = state?.terminated;
    if (ended) return [`ended ${age(ended.finishedAt)} ago: ${ended.reason ?? ''}, exit code ${ended.exitCode}`,
      ended.signal && `, signal ${ended.signal}`, ended.message && ` (${ended.message})`];
    return state?.waiting ? [state.waiting.reason, state.waiting.message && `: ${state.waiting.message}`] : 'not started';
  };
  const statuses = ['initContainerStatuses', 'containerStatuses', 'ephemeralContainerStatuses'].flatMap((list) => pod.status?.[list] ?? []);
  const all = ['initContainers', 'containers', 'ephemeralContainers'].flatMap((list) => pod.spec[list] ?? []);
  return rowsOf('Containers', ['Name', 'Ready', 'State', 'Restarts', 'Last state', 'Image'], all.map((container) => {
    const status = statuses.find((status) => status.name === container.name);
    const before = status?.lastState?.terminated;
    return [container.name, status?.ready ? 'yes' : 'no', stateOf(status?.state), status?.restartCount ?? 0,
      before ? stateOf({ terminated: before }) : '', container.image];
  }));
}

const conditions = (all) => rowsOf('Conditions', ['Type', 'Status', 'Since', 'Reason'], all.map((one) =>
  [one.type, one.status, one.lastTransitionTime ? age(one.lastTransitionTime) : '', [one.reason, one.message && `: ${one.message}`]]),
{ style: 'stacked' });

async function eventsOf(kind, { metadata }, signal) {
  const place = metadata.namespace ? `/namespaces/${encodeURIComponent(metadata.namespace)}` : '';
  const fields = [`involvedObject.kind=${kind.kind}`, `involvedObject.name=${metadata.name}`];
  // A node's events carry either its name or its UID as `uid`, depending on the writer.
  if (kind.kind !== 'Node') fields.push(`involvedObject.uid=${metadata.uid}`);
  // A limit would cut off the newest.
  const { items } = await get(`/api/v1${place}/events${query({ fieldSelector: fields.join() })}`, { signal });
  if (items.length === 0) return null;
  const time = (event) => event.series?.lastObservedTime ?? event.lastTimestamp ?? event.eventTime ?? event.metadata.creationTimestamp;
  const count = (event) => Math.max(event.series?.count ?? 0, event.count ?? 0);
  items.sort((a, b) => Date.parse(time(b)) - Date.parse(time(a)));
  return rowsOf('Events', ['Last seen', 'Reason', 'Message'], items.slice(0, EVENTS_SHOWN).map((event) => [
    [age(time(event)), count(event) > 1 && `, ${count(event)} times`],
      h('span', { class: event.type === 'Warning' && 'trouble' }, event.reason), event.message]), { style: 'stacked' });
}

// ---- related objects ----

const commandOf = ({ command = [], args = [], image }) => h('code', null, [...command, ...args].join(' ') || image);

/**
 * Describes what listens on these ports of a pod: the container, its command or image, and the PID if `pidOf` knows it.
 */
function programOf(pod, ports, node, pidOf) {
  const all = pod?.spec.containers ?? [];
  const listens = all.find((container) => container.ports?.some(({ containerPort }) => ports.some(({ port }) => port === containerPort)));
  const container = listens ?? (all.length === 1 ? all[0] : null);
  if (!container) return all.map(({ name }) => name).join(' or ');
  const pid = pidOf(container.name);
  return [`${container.name}: `, commandOf(container), pid && `, process ${pid} on ${node}`];
}

/** Lists the PID of each running container of a pod. */
async function processesOf({ name, namespace }, signal) {
  const { spec } = await get(pathOf(POD, namespace, name), { signal });
  const known = spec.nodeName ? await processes(spec.nodeName, signal) : new Map();
  const all = ['initContainers', 'containers', 'ephemeralContainers'].flatMap((list) => spec[list] ?? []);
  const running = all.map((container) => [container, known.get(`${namespace}/${name}/${container.name}`)]).filter(([, pid]) => pid);
  if (running.length === 0) return h('p', { class: 'hint' }, 'No processes found: none is running, the runtime does not report them, or you lack permission to query the node.');
  return h('ul', null, running.map(([container, pid]) =>
    h('li', null, `${container.name}: process ${pid} on ${spec.nodeName}: `, commandOf(container))));
}

/** Adds a card that periodically shows the result of `ask`. */
function using(place, signal, words, ask) {
  const [used, title] = [h('section', { class: 'card' }), h('h2', null, words)];
  place.append(used);
  fill(used, title);
  return poll(USED_MS, signal, async () => {
    try {
      fill(used, title, await ask());
    } catch (error) {
      fill(used, title, h('p', { class: 'hint' }, `Not available: ${error.message}`));
    }
  });
}

/** Shows the pods of a node or workload, the endpoints of a Service, or a pod's resource usage. */
async function related(kind, known, place, signal) {
  const { metadata, spec = {} } = known;
  if (kind.kind === 'Node' && !kind.group) {
    using(place, signal, 'Usage in the last hour', () => usage(metadata.name, known.status?.capacity, signal));
    await table(place, signal, POD, { selector: { fieldSelector: `spec.nodeName=${metadata.name}` }, title: 'Pods on this node', space: '' });
  } else if (kind.kind === 'Pod' && !kind.group) {
    using(place, signal, 'Processes', () => processesOf(metadata, signal));
    await using(place, signal, 'Current usage', () => uses(metadata, signal));
  } else if (kind.kind === 'Service' && !kind.group) {
    const [pods, pids] = [new Map(), new Map()];
    let askedAt = 0;
    await poll(REFRESH_MS, signal, async () => {
      const slices = `/apis/discovery.k8s.io/v1/namespaces/${encodeURIComponent(metadata.namespace)}/endpointslices`;
      const { items } = await get(slices + query({ labelSelector: `kubernetes.io/service-name=${metadata.name}` }), { signal });
      const behind = items.flatMap((slice) => slice.endpoints ?? []).map((end) => end.targetRef?.name).filter(Boolean);
      if (spec.selector && behind.some((name) => !pods.has(name))) {
        const selected = query({ labelSelector: selectorText({ matchLabels: spec.selector }), limit: PROGRAMS_MAX });
        const found = await get(pathOf(POD, metadata.namespace) + selected, { signal }).catch(() => ({ items: [] }));
        for (const name of behind) pods.set(name, found.items.find((pod) => pod.metadata.name === name) ?? null);
      }
      if (Date.now() - askedAt >= USED_MS) {
        askedAt = Date.now();
        const machines = new Set(items.flatMap((slice) => slice.endpoints ?? []).map((end) => end.nodeName).filter(Boolean));
        for (const node of [...machines].slice(0, MACHINES_MAX)) processes(node, signal).then((found) => pids.set(node, found));
      }
      const rows = items.flatMap((slice) => (slice.endpoints ?? []).map((end) => [
        end.targetRef?.kind === 'Pod' ? h('a', { href: pageOf(POD, end.targetRef.namespace ?? metadata.namespace, end.targetRef.name) },
          end.targetRef.name) : 'no pod',
        (end.addresses ?? []).join(', '),
          (slice.ports ?? []).map((port) => `${port.name ? `${port.name} ` : ''}${port.port}/${port.protocol ?? 'TCP'}`).join(', '),
        end.conditions?.ready === false ? 'no' : 'yes', end.nodeName ? h('a', { href: pageOf(NODE, '', end.nodeName) }, end.nodeName) : '',
        programOf(pods.get(end.targetRef?.name), slice.ports ?? [], end.nodeName,
          (name) => pids.get(end.nodeName)?.get(`${metadata.namespace}/${end.targetRef?.name}/${name}`))]));
      fill(place, rows.length > 0 ? rowsOf('Endpoints', ['Pod', 'Address', 'Ports', 'Ready', 'Node', 'Program'], rows)
        : h('p', { class: 'card trouble' }, 'No endpoints: no selected pod has an IP address.'));
    });
  } else if (selectorText(spec.selector) !== null && metadata.namespace) {
    const labelSelector = selectorText(spec.selector);
    await table(place, signal, POD, { selector: { labelSelector }, title: 'Pods', wide: true, space: metadata.namespace });
  }
}

// The cards about other objects: an object's events, the pods of a node or workload, and the endpoints of a Service.

import { isForbidden, NODE, pageOf, pathOf, POD } from "./api.js";
import { selectorText } from "./cells.js";
import { ago, h, rowsOf } from "./dom.js";
import { table } from "./lists.js";
import { fieldsOf, mirror, poll } from "./live.js";
import { slot } from "./slot.js";
import { commandOf, processes, USED_MS } from "./usage.js";

/** @typedef {import('./subject.js').Subject} Subject */
/** @typedef {import('./subject.js').ApiObject} ApiObject */

const EVENT = { group: '', version: 'v1', plural: 'events', namespaced: true };
const SLICE = { group: 'discovery.k8s.io', version: 'v1', plural: 'endpointslices', namespaced: true };
const EVENTS_SHOWN = 100;
/** The maximum number of machines queried for the processes behind a Service. */
const MACHINES_MAX = 20;

/** @type {(subject: Subject) => string | null} The label selector of the object's pods. */
export function podSelectorOf(subject) {
  const selector = subject.object.spec?.selector;
  return subject.namespace ? selectorText(subject.is('', 'Service') ? { matchLabels: selector } : selector) : null;
}

/** @type {(subject: Subject, signal: AbortSignal) => HTMLElement} */
export function eventsOf(subject, signal) {
  const shown = slot('Events');
  const fieldSelector = fieldsOf({
    'involvedObject.kind': subject.kind.kind,
    'involvedObject.name': subject.name,
    // A node's events carry either its name or its UID as `uid`, depending on the writer.
    'involvedObject.uid': !subject.is('', 'Node') && subject.object.metadata.uid,
  });
  const time = (event) => event.series?.lastObservedTime ?? event.lastTimestamp ?? event.eventTime ?? event.metadata.creationTimestamp;
  const count = (event) => Math.max(event.series?.count ?? 0, event.count ?? 0);
  const row = (event) => [[ago(time(event)), count(event) > 1 && `, ${count(event)} times`],
    h('span', { class: event.type === 'Warning' && 'trouble' }, event.reason), event.message];

  mirror(pathOf(EVENT, subject.namespace), { selector: { fieldSelector }, signal }, ({ items, error }) => {
    const newest = (items ?? []).toSorted((a, b) => Date.parse(time(b)) - Date.parse(time(a))).slice(0, EVENTS_SHOWN);
    shown.show(newest.length > 0 && rowsOf('Events', ['Last seen', 'Reason', 'Message'], newest.map(row), { style: 'stacked' }));
    shown.failed(error);
  });
  return shown.element;
}

/** @type {(subject: Subject, signal: AbortSignal) => HTMLElement} */
export function related(subject, signal) {
  if (subject.is('', 'Service')) return endpoints(subject, signal);

  const place = h('div', { class: 'stack' });
  const labelSelector = podSelectorOf(subject);
  if (subject.is('', 'Node')) {
    table(place, signal, POD, { selector: { fieldSelector: `spec.nodeName=${subject.name}` }, title: 'Pods on this node', space: '' });
  } else if (labelSelector !== null) {
    table(place, signal, POD, { selector: { labelSelector }, title: 'Pods', wide: true, space: subject.namespace });
  }
  return place;
}

/** @type {(subject: Subject, signal: AbortSignal) => HTMLElement} */
function endpoints(subject, signal) {
  const { namespace, name } = subject;
  const shown = slot('Endpoints');
  const labelSelector = podSelectorOf(subject);
  const pods = labelSelector ? mirror(pathOf(POD, namespace), { selector: { labelSelector }, signal }, draw) : {};
  const slices = mirror(pathOf(SLICE, namespace), { selector: { labelSelector: `kubernetes.io/service-name=${name}` }, signal }, () => {
    draw();
    if (pids.size === 0) readPids();
  });
  const ends = () => (slices.items ?? []).flatMap(({ endpoints: all, ports }) => (all ?? []).map((end) => ({ ...end, ports: ports ?? [] })));

  /** The processes by node. A row names no process if its node does not tell. */
  let pids = new Map();
  const readPids = poll(USED_MS, signal, async () => {
    const nodes = [...new Set(ends().map((end) => end.nodeName).filter(Boolean))].slice(0, MACHINES_MAX);
    pids = new Map(await Promise.all(nodes.map(async (node) => [node, await processes(node, signal).catch(() => null)])));
    draw();
  });

  function draw() {
    const byUid = new Map(pods.items?.map((pod) => [pod.metadata.uid, pod]));
    const rows = ends().map(({ targetRef: target, addresses, ports, conditions, nodeName }) => [
      target?.kind === 'Pod' ? h('a', { href: pageOf(POD, target.namespace ?? namespace, target.name) }, target.name) : 'no pod',
      addresses?.join(', '),
      ports.map((port) => `${port.name ? `${port.name} ` : ''}${port.port}/${port.protocol ?? 'TCP'}`).join(', '),
      conditions?.ready === false ? 'no' : 'yes',
      nodeName && h('a', { href: pageOf(NODE, '', nodeName) }, nodeName),
      isForbidden(pods.error) ? h('span', { class: 'forbidden' }, 'Not permitted') : programOf(byUid.get(target?.uid), ports, nodeName, pids.get(nodeName)),
    ]);
    shown.show(slices.items && (rows.length > 0
      ? rowsOf('Endpoints', ['Pod', 'Address', 'Ports', 'Ready', 'Node', 'Program'], rows)
      : h('p', { class: 'card trouble' }, 'No endpoints: no selected pod has an IP address.')));
    shown.failed(slices.error ?? (isForbidden(pods.error) ? null : pods.error));
  }

  return shown.element;
}

/**
 * Describes what listens on these ports of a pod: the container, its command or image, and its PID.
 * @type {(pod: ApiObject | undefined, ports: {port: number}[], node: string, pids?: Map<string, number>) => unknown}
 */
function programOf(pod, ports, node, pids) {
  const all = pod?.spec.containers ?? [];
  const listens = all.find((container) => container.ports?.some(({ containerPort }) => ports.some(({ port }) => port === containerPort)));
  const container = listens ?? (all.length === 1 ? all[0] : null);
  if (!container) return all.map(({ name }) => name).join(' or ');
  const pid = pids?.get(`${pod.metadata.namespace}/${pod.metadata.name}/${container.name}`);
  return [`${container.name}: `, commandOf(container), pid && `, process ${pid} on ${node}`];
}

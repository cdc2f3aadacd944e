// Resource usage and processes, as reported by the nodes.

import { get } from "./api.js";
import { containersOf } from "./cells.js";
import { duration, h } from "./dom.js";
import { poll } from "./live.js";
import { card, slot } from "./slot.js";

/** How often usage and processes are fetched. */
export const USED_MS = 10_000;
const GIB = 1024 ** 3;
const MIB = 1024 ** 2;

/** @type {(subject: import('./subject.js').Subject, signal: AbortSignal) => HTMLElement[]} The cards of a node or a pod. */
export function usageOf(subject, signal) {
  const polled = (title, ask) => {
    const shown = slot(title);
    const missing = (error) => (error.code === 404 ? h('p', { class: 'hint' }, `Not available: ${error.message}`) : Promise.reject(error));
    poll(USED_MS, signal, async () => shown.show(card(title, await ask(subject.object, signal).catch(missing))), shown.failed);
    return shown.element;
  };
  if (subject.is('', 'Node')) return [polled('Usage in the last hour', usage)];
  return subject.is('', 'Pod') ? [polled('Processes', processesOf), polled('Current usage', uses)] : [];
}

/** @type {(container: {command?: string[], args?: string[], image: string}) => HTMLElement} */
export const commandOf = ({ command = [], args = [], image }) => h('code', null, [...command, ...args].join(' ') || image);

/** Lists the PID of each running container of a pod. */
async function processesOf(pod, signal) {
  const { metadata: { name, namespace }, spec: { nodeName } } = pod;
  const known = nodeName ? await processes(nodeName, signal) : new Map();
  const running = containersOf(pod).map((container) => [container, known.get(`${namespace}/${name}/${container.name}`)]).filter(([, pid]) => pid);
  if (running.length === 0) return h('p', { class: 'hint' }, 'No processes found: none is running, or the runtime does not report them.');
  return h('ul', null, running.map(([container, pid]) => h('li', null, `${container.name}: process ${pid} on ${nodeName}: `, commandOf(container))));
}

/** Charts a node's CPU and memory usage over the last hour, relative to its `capacity`. */
async function usage({ metadata: { name }, status: { capacity = {} } = {} }, signal) {
  const { past = [], usage: now } = await get(`/apis/metrics.k8s.io/v1beta1/nodes/${encodeURIComponent(name)}?past=true`, { signal });
  const all = [...past.map((moment) => moment.usage), now];
  const since = past.length > 0 ? Date.now() - Date.parse(past[0].timestamp) : 0;
  return h('div', { class: 'row usage' },
    picture('CPU', 'cores', all.map(({ cpu }) => cores(cpu)), cores(capacity.cpu), since),
    picture('Memory', 'GiB', all.map(({ memory }) => bytes(memory) / GIB), bytes(capacity.memory) / GIB, since));
}

/** Lists the current usage of a pod's containers. */
async function uses({ metadata: { name, namespace } }, signal) {
  const place = `namespaces/${encodeURIComponent(namespace)}/pods/${encodeURIComponent(name)}`;
  const { containers } = await get(`/apis/metrics.k8s.io/v1beta1/${place}`, { signal });
  return h('ul', null, containers.map(({ name, usage: { cpu, memory } }) =>
    h('li', null, `${name}: ${cores(cpu).toFixed(3)} cores, ${(bytes(memory) / MIB).toFixed(1)} MiB`)));
}

/** The PIDs on a node, by `NAMESPACE/POD/CONTAINER`. Empty if the node does not report them. */
export async function processes(node, signal) {
  const { pods = [] } = await get(`/api/v1/nodes/${encodeURIComponent(node)}/proxy/stats/summary`, { signal });
  return new Map(pods.flatMap(({ podRef, containers = [] }) => containers.filter(({ pid }) => pid)
    .map(({ name, pid }) => [`${podRef.namespace}/${podRef.name}/${name}`, pid])));
}

function picture(title, unit, values, most, since) {
  const top = Number.isFinite(most) ? most : Math.max(...values);
  const words = `${title}: ${values.at(-1).toFixed(2)} of ${top.toFixed(2)} ${unit}, peak ${Math.max(...values).toFixed(2)}`;
  return h('figure', null,
    h('div', { class: 'chart', 'aria-hidden': 'true' }, values.map((value) => {
      const bar = h('i');
      bar.style.height = `${Math.min(100, (100 * value) / top)}%`;
      return bar;
    })),
    h('div', { class: 'axis', 'aria-hidden': 'true' }, h('span', null, since > 0 && `${duration(since)} ago`), h('span', null, 'now')),
    h('figcaption', null, words));
}

/** Parses a Kubernetes quantity. */
function quantity(text, units) {
  const [, number, unit] = /^([0-9.]+)([A-Za-z]*)$/.exec(text ?? '') ?? [];
  return Number(number ?? NaN) * (units[unit] ?? 1);
}
const cores = (text) => quantity(text, { n: 1e-9, u: 1e-6, m: 1e-3 });
const bytes = (text) => quantity(text, { Ki: 1024, Mi: 1024 ** 2, Gi: GIB, Ti: 1024 * GIB, k: 1e3, M: 1e6, G: 1e9 });

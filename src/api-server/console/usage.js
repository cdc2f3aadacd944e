// Resource usage and processes, as reported by the nodes.

import { get } from "./api.js";
import { duration, h } from "./dom.js";

const GIB = 1024 ** 3;
const MIB = 1024 ** 2;

/** Charts a node's CPU and memory usage over the last hour, relative to its `capacity`. */
export async function usage(name, capacity = {}, signal) {
  const { past = [], usage: now } = await get(`/apis/metrics.k8s.io/v1beta1/nodes/${encodeURIComponent(name)}?past=true`, { signal });
  const all = [...past.map((moment) => moment.usage), now];
  const since = past.length > 0 ? Date.now() - Date.parse(past[0].timestamp) : 0;
  return h('div', { class: 'row usage' },
    picture('CPU', 'cores', all.map(({ cpu }) => cores(cpu)), cores(capacity.cpu), since),
    picture('Memory', 'GiB', all.map(({ memory }) => bytes(memory) / GIB), bytes(capacity.memory) / GIB, since));
}

/** Lists the current usage of a pod's containers. */
export async function uses({ name, namespace }, signal) {
  const place = `namespaces/${encodeURIComponent(namespace)}/pods/${encodeURIComponent(name)}`;
  const { containers } = await get(`/apis/metrics.k8s.io/v1beta1/${place}`, { signal });
  return h('ul', null, containers.map(({ name, usage: { cpu, memory } }) =>
    h('li', null, `${name}: ${cores(cpu).toFixed(3)} cores, ${(bytes(memory) / MIB).toFixed(1)} MiB`)));
}

/**
 * The PIDs on a node, by `NAMESPACE/POD/CONTAINER`. Empty if the node does not report them or the user may not read
 * them.
 */
export async function processes(node, signal) {
  const { pods = [] } = await get(`/api/v1/nodes/${encodeURIComponent(node)}/proxy/stats/summary`, { signal }).catch(() => ({}));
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

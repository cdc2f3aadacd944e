// The cards that only one kind has: the routes of an Ingress, the storage and backups of a claim, the keys of a Secret.

import { get, NODE, pageOf, pathOf, POD, query } from "./api.js";
import { age, definitions, h, renew, rowsOf } from "./dom.js";
import { poll } from "./live.js";
import { routesOf } from "./routes.js";

/** @typedef {Record<string, any>} ApiObject */
/** @typedef {(object: ApiObject, signal: AbortSignal) => HTMLElement | Promise<HTMLElement>} Card */

const REFRESH_MS = 2_000;
const BACKUPS_SHOWN = 50;
/** The number of pods in which a claim's node is looked for. */
const PODS_MAX = 100;
const SERVICE = { group: '', version: 'v1', plural: 'services', namespaced: true };
export const VOLUME = { group: '', version: 'v1', plural: 'persistentvolumes' };
const CLASS = { group: 'storage.k8s.io', version: 'v1', plural: 'storageclasses' };
const BACKUP = 'phalanx.dev/backup';
const BACKUP_STATUS = 'phalanx.dev/backup-status';
const REPLICATION = 'phalanx.dev/replication';
const UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];

/**
 * Keeps the cards of this kind up to date, if it has any.
 * @param {HTMLElement} place
 * @param {AbortSignal} signal
 * @param {{group: string, kind: string}} kind
 * @param {() => ApiObject} known returns the latest version of the object
 */
export function details(place, signal, kind, known) {
  /** @type {Record<string, Card[]>} */
  const cards = {
    'networking.k8s.io/Ingress': [routes],
    '/PersistentVolumeClaim': [
      cached(storage, 10_000, (claim) => claim.metadata.resourceVersion),
      // Each listing runs restic on a server.
      cached(backups, 300_000, (claim) => claim.metadata.annotations?.[BACKUP_STATUS]),
    ],
    '/Secret': [keys],
  };

  for (const card of cards[`${kind.group}/${kind.kind}`] ?? []) {
    const slot = h('div', { class: 'stack' });
    place.append(slot);
    poll(REFRESH_MS, signal, async () => renew(slot, await card(known(), signal)));
  }
}

/**
 * Reuses a card that sends requests, until it is `ms` old or its version changes.
 * @param {Card} card
 * @param {number} ms
 * @param {(object: ApiObject) => string | undefined} versionOf
 * @returns {Card}
 */
function cached(card, ms, versionOf) {
  let last = null;
  return async (object, signal) => {
    const version = versionOf(object);
    if (!last || last.version !== version || Date.now() > last.expires) {
      last = { version, element: await card(object, signal), expires: Date.now() + ms };
    }
    return last.element;
  };
}

/** @type {Card} */
function routes(ingress) {
  const rows = routesOf(ingress).map(({ label, url, match, backend: { service, resource } }) => [
    url ? h('a', { href: url, target: '_blank', rel: 'noopener noreferrer', title: 'Opens in a new tab' }, label) : label,
    match,
    service
      ? h('a', { href: pageOf(SERVICE, ingress.metadata.namespace, service.name) },
        `Service ${service.name}:${service.port?.name || service.port?.number}`)
      : `${resource?.kind} ${resource?.name}`,
  ]);

  const addresses = (ingress.status?.loadBalancer?.ingress ?? []).map(({ ip, hostname }) => ip ?? hostname);
  const hint = addresses.length > 0
    ? `Served at ${addresses.join(', ')}. A host name must resolve to such an address.`
    : 'The routes become links when the Ingress has an address.';
  return rowsOf('Routes', ['URL', 'Match', 'Backend'], rows, { style: 'stacked routes', hint });
}

/** @type {Card} */
function keys({ type, data }) {
  const rows = Object.entries(data ?? {}).map(([key, value]) => [h('code', null, key), sizeText(atob(value ?? '').length)]);
  return rowsOf('Keys', ['Key', 'Size'], rows, { hint: `${rows.length > 0 ? '' : 'None. '}The type is ${type}.` });
}

/** @type {Card} */
async function storage(claim, signal) {
  const { metadata, spec, status = {} } = claim;
  // Users of one namespace may read neither volumes nor classes.
  const read = (kind, name) => (name ? get(pathOf(kind, '', name), { signal }).catch(() => null) : null);
  const volume = await read(VOLUME, spec.volumeName);
  const storageClass = await read(CLASS, spec.storageClassName);
  const link = (kind, name, isReadable) => (isReadable ? h('a', { href: pageOf(kind, '', name) }, name) : name);

  const requested = spec.resources?.requests?.storage;
  const size = status.capacity?.storage ?? requested;
  const node = spec.volumeName && (nodeOfVolume(volume) ?? await nodeOfPods(claim, signal));
  const record = recordOf(volume);

  const choice = metadata.annotations?.[BACKUP] ?? storageClass?.metadata.annotations?.[BACKUP];
  const { madeS, verifiedS, failure, isDefault } = backupStatusOf(claim);
  const schedule = (choice ? choice === 'true' : isDefault) ? 'on' : 'off';

  return h('section', { class: 'card' }, h('h2', null, 'Storage'), definitions([
    ['Size', size === requested ? size : `${size} (${requested} requested)`],
    ['State', status.phase],
    ['Node', node ? link(NODE, node, volume) : spec.volumeName ? 'unknown' : 'none yet'],
    record && ['Standby', standby(record)],
    spec.volumeName && ['Volume', link(VOLUME, spec.volumeName, volume)],
    spec.storageClassName && ['Class', link(CLASS, spec.storageClassName, storageClass)],
    ['Access', spec.accessModes?.join(', ')],
    ['Scheduled backups', !choice && spec.storageClassName && !storageClass ? 'as set by its class' : schedule],
    ['Last backup', madeS ? `${age(madeS * 1_000)} ago` : 'never'],
    verifiedS && ['Last verified', `${age(verifiedS * 1_000)} ago`],
    failure && ['Last attempt', h('span', { class: 'trouble' }, `failed: ${failure}`)],
  ]));
}

/**
 * What the record says about the second copy. The diagnosis above the cards adds the state of the machines.
 * @param {ApiObject} record
 * @returns {string | HTMLElement}
 */
function standby({ standby: { node }, state, aloneSinceS }) {
  if (state === 'Paired') return `${node}, current`;
  const since = aloneSinceS ? ` for ${age(aloneSinceS * 1_000)}` : '';
  return h('span', { class: 'trouble' }, state === 'Alone' ? `${node}, not current${since}` : `${node}, possibly not current`);
}

/**
 * @param {ApiObject | null} volume
 * @returns {ApiObject | null} which copies a replicated volume has
 */
export function recordOf(volume) {
  try {
    return JSON.parse(volume.metadata.annotations[REPLICATION]);
  } catch {
    return null;
  }
}

/**
 * The node to which a volume is tied. The claim's `selected-node` annotation would be wrong after a move.
 * @param {ApiObject | null} volume
 * @returns {string | undefined}
 */
function nodeOfVolume(volume) {
  const terms = volume?.spec.nodeAffinity?.required?.nodeSelectorTerms ?? [];
  const names = terms.flatMap((term) => [...term.matchExpressions ?? [], ...term.matchFields ?? []])
    .filter(({ key, operator }) => operator === 'In' && ['kubernetes.io/hostname', 'metadata.name'].includes(key))
    .flatMap(({ values }) => values);
  return names.length === 1 ? names[0] : undefined;
}

/**
 * The node of a running pod that mounts the claim.
 * @param {ApiObject} claim
 * @param {AbortSignal} signal
 * @returns {Promise<string | undefined>}
 */
async function nodeOfPods({ metadata }, signal) {
  const path = pathOf(POD, metadata.namespace) + query({ fieldSelector: 'status.phase=Running', limit: PODS_MAX });
  const pods = await get(path, { signal }).catch(() => null);
  const isClaim = (volume) => volume.persistentVolumeClaim?.claimName === metadata.name;
  return pods?.items.find(({ spec }) => spec.volumes?.some(isClaim))?.spec.nodeName;
}

/** @type {Card} */
async function backups(claim, signal) {
  const { name, namespace, uid } = claim.metadata;
  const card = (rows, hint) => rowsOf('Backups', ['Snapshot', 'Made', 'Size'], rows, { style: 'backups', hint });

  let listed;
  try {
    listed = await get(`/phalanx/v1/volume-backups/${encodeURIComponent(namespace)}${query({ claim: name })}`, { signal });
  } catch (error) {
    return card([], `Not available: ${error.message}`);
  }

  const [problem] = Object.values(listed.unreadable ?? {});
  if (problem) return card([], `Not available: ${problem}`);
  if (listed.items.length === 0) {
    return card([], ['None. To save a local-path volume: ', h('code', null, `phalanx volume backup ${name} -n ${namespace}`)]);
  }

  const { broken = [] } = backupStatusOf(claim);
  const rows = listed.items.slice(-BACKUPS_SHOWN).reverse().map(({ id, claimUid, timeS, bytes }) => [
    [h('code', null, id), claimUid !== uid && ' (earlier claim)', broken.includes(id) && h('span', { class: 'trouble' }, ' damaged')],
    new Date(timeS * 1_000).toLocaleString([], { dateStyle: 'medium', timeStyle: 'short' }),
    typeof bytes === 'number' ? sizeText(bytes) : '–',
  ]);
  return card(rows, rows.length < listed.items.length && `The newest ${rows.length} of ${listed.items.length}.`);
}

/**
 * @param {ApiObject} claim
 * @returns {{madeS?: number, verifiedS?: number, failure?: string, broken?: string[]}}
 */
function backupStatusOf({ metadata }) {
  try {
    return JSON.parse(metadata.annotations[BACKUP_STATUS]) ?? {};
  } catch {
    return {};
  }
}

/**
 * @param {number} bytes
 * @returns {string}
 */
function sizeText(bytes) {
  const power = UNITS.findLastIndex((_, at) => at === 0 || bytes >= 1_024 ** at);
  return `${Number((bytes / 1_024 ** power).toFixed(1))} ${UNITS[power]}`;
}

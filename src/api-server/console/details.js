// The cards that only one kind has: the routes of an Ingress, the storage and backups of a claim, the keys of a Secret.

import { get, isForbidden, NODE, pageOf, pathOf, POD, query, SERVICE } from "./api.js";
import { ago, definitions, h, rowsOf } from "./dom.js";
import { mirror, poll } from "./live.js";
import { routesOf } from "./routes.js";
import { card, slot } from "./slot.js";

/** @typedef {import('./subject.js').ApiObject} ApiObject */
/** @typedef {import('./subject.js').Subject} Subject */
/** @typedef {import('./live.js').Mirror} Mirror */
/** @typedef {(object: ApiObject) => HTMLElement} Card */

/** Each listing runs restic on a server. */
const BACKUPS_MS = 300_000;
const BACKUPS_SHOWN = 50;
const VOLUME = { group: '', version: 'v1', plural: 'persistentvolumes' };
const CLASS = { group: 'storage.k8s.io', version: 'v1', plural: 'storageclasses' };
const BACKUP = 'phalanx.dev/backup';
const BACKUP_STATUS = 'phalanx.dev/backup-status';
const REPLICATION = 'phalanx.dev/replication';
const UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];

/** @type {(subject: Subject, signal: AbortSignal) => HTMLElement[]} The cards of this kind, if it has any. */
export function details(subject, signal) {
  if (subject.is('', 'PersistentVolumeClaim')) return [followStorage(subject, signal), followBackups(subject, signal)];

  const draw = { 'networking.k8s.io/Ingress': routes, '/Secret': keys }[`${subject.kind.group}/${subject.kind.kind}`];
  const shown = slot();
  if (draw) subject.each(signal, (object) => shown.show(draw(object)));
  return [shown.element];
}

/** @type {(subject: Subject, signal: AbortSignal) => HTMLElement} */
function followStorage(subject, signal) {
  const shown = slot('Storage');
  const named = (kind, name) => (name ? mirror(pathOf(kind), { name, signal }, draw) : { items: [] });
  const volumes = named(VOLUME, subject.object.spec.volumeName);
  const classes = named(CLASS, subject.object.spec.storageClassName);
  let pods = null;

  function draw() {
    // Users of one namespace may not read volumes, so the node is that of a pod.
    if (subject.object.spec.volumeName && (volumes.error || volumes.items) && !nodeOfVolume(volumes.items?.[0])) {
      pods ??= mirror(pathOf(POD, subject.namespace), { selector: { fieldSelector: 'status.phase=Running' }, signal }, draw);
    }
    shown.show(storage(subject.object, volumes, classes, pods));
    shown.failed([volumes, classes, pods].map((one) => one?.error).find((error) => error && !isForbidden(error)));
  }

  subject.each(signal, draw);
  return shown.element;
}

/** @type {(subject: Subject, signal: AbortSignal) => HTMLElement} */
function followBackups(subject, signal) {
  const shown = slot('Backups');
  const again = poll(BACKUPS_MS, signal, async () => shown.show(await backups(subject.object, signal)), shown.failed);
  let last = subject.object.metadata.annotations?.[BACKUP_STATUS];
  subject.each(signal, ({ metadata }) => {
    if (last !== metadata.annotations?.[BACKUP_STATUS]) again();
    last = metadata.annotations?.[BACKUP_STATUS];
  });
  return shown.element;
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

/** @type {(claim: ApiObject, volumes: Mirror, classes: Mirror, pods: Mirror | null) => HTMLElement} */
function storage(claim, volumes, classes, pods) {
  const { metadata, spec, status = {} } = claim;
  const volume = volumes.items?.[0];
  const storageClass = classes.items?.[0];
  const unread = ({ error }, what) => isForbidden(error) && h('span', { class: 'forbidden' }, `Not permitted to read its ${what}`);
  const link = (kind, name, isReadable) => (isReadable ? h('a', { href: pageOf(kind, '', name) }, name) : name);

  const requested = spec.resources?.requests?.storage;
  const size = status.capacity?.storage ?? requested;
  const node = spec.volumeName && (nodeOfVolume(volume) ?? nodeOfPods(claim, pods?.items));
  const record = annotation(volume, REPLICATION);

  const choice = metadata.annotations?.[BACKUP] ?? storageClass?.metadata.annotations?.[BACKUP];
  const { madeS, verifiedS, failure, isDefault } = annotation(claim, BACKUP_STATUS) ?? {};
  const schedule = (choice ? choice === 'true' : isDefault) ? 'on' : 'off';

  return card('Storage', definitions([
    ['Size', size === requested ? size : `${size} (${requested} requested)`],
    ['State', status.phase],
    ['Node', node ? link(NODE, node, volume) : unread(volumes, 'volume') || (spec.volumeName ? 'unknown' : 'none yet')],
    (record || isForbidden(volumes.error)) && ['Standby', unread(volumes, 'volume') || standby(record)],
    spec.volumeName && ['Volume', link(VOLUME, spec.volumeName, volume)],
    spec.storageClassName && ['Class', link(CLASS, spec.storageClassName, storageClass)],
    ['Access', spec.accessModes?.join(', ')],
    ['Scheduled backups', !choice && spec.storageClassName && !storageClass ? unread(classes, 'class') || 'as set by its class' : schedule],
    ['Last backup', madeS ? [ago(madeS * 1_000), ' ago'] : 'never'],
    verifiedS && ['Last verified', [ago(verifiedS * 1_000), ' ago']],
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
  const since = aloneSinceS ? [' for ', ago(aloneSinceS * 1_000)] : '';
  return h('span', { class: 'trouble' }, state === 'Alone' ? [`${node}, not current`, since] : `${node}, possibly not current`);
}

/** @type {(object: ApiObject | undefined, name: string) => ApiObject | null} An annotation that holds JSON. */
function annotation(object, name) {
  try {
    return JSON.parse(object.metadata.annotations[name]);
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
 * @param {ApiObject[] | null | undefined} pods
 * @returns {string | undefined}
 */
function nodeOfPods({ metadata }, pods) {
  const isClaim = (volume) => volume.persistentVolumeClaim?.claimName === metadata.name;
  return pods?.find(({ spec }) => spec.volumes?.some(isClaim))?.spec.nodeName;
}

/** @type {(claim: ApiObject, signal: AbortSignal) => Promise<HTMLElement>} */
async function backups(claim, signal) {
  const { name, namespace, uid } = claim.metadata;
  const table = (rows, hint) => rowsOf('Backups', ['Snapshot', 'Made', 'Size'], rows, { style: 'backups', hint });

  let listed;
  try {
    listed = await get(`/phalanx/v1/volume-backups/${encodeURIComponent(namespace)}${query({ claim: name })}`, { signal });
  } catch (error) {
    if (isForbidden(error)) throw error;
    return table([], `Not available: ${error.message}`);
  }

  const [problem] = Object.values(listed.unreadable ?? {});
  if (problem) return table([], `Not available: ${problem}`);
  if (listed.items.length === 0) {
    return table([], ['None. To save a local-path volume: ', h('code', null, `phalanx volume backup ${name} -n ${namespace}`)]);
  }

  const { broken = [] } = annotation(claim, BACKUP_STATUS) ?? {};
  const rows = listed.items.slice(-BACKUPS_SHOWN).reverse().map(({ id, claimUid, timeS, bytes }) => [
    [h('code', null, id), claimUid !== uid && ' (earlier claim)', broken.includes(id) && h('span', { class: 'trouble' }, ' damaged')],
    new Date(timeS * 1_000).toLocaleString([], { dateStyle: 'medium', timeStyle: 'short' }),
    typeof bytes === 'number' ? sizeText(bytes) : '–',
  ]);
  return table(rows, rows.length < listed.items.length && `The newest ${rows.length} of ${listed.items.length}.`);
}

/**
 * @param {number} bytes
 * @returns {string}
 */
function sizeText(bytes) {
  const power = UNITS.findLastIndex((_, at) => at === 0 || bytes >= 1_024 ** at);
  return `${Number((bytes / 1_024 ** power).toFixed(1))} ${UNITS[power]}`;
}

// Tests every page against a mock cluster. Run with `node pages_test.mjs`. `cargo test` runs it if node is installed.
import assert from 'node:assert/strict';

import { browser, painted, until } from './test_dom.mjs';
import { serveXterm, terminals } from './test_xterm.mjs';

/** A name that contains markup. */
const EVIL = '<img src=x onerror=alert(1)>';
const asked = [];
const streams = {};
let dead = false;
/** The wall's text at the moment of the kill request. */
let atKill = '';
let broken = false;
let crashed = '';
/** Called while a request for the status is in flight; the response waits for it. */
let duringStatus = null;
/** Replaces fields of the status. */
let statusFields = {};
/** The tabs that have presented the key. */
const visitors = [];
/** URLs whose first response has been aborted. */
const lost = [];
let patched = null;
/** The messages that the terminal has sent, by channel. */
const typed = [];
let helped = null;
/** The requests for operations, as `[name, input]`, and what each operation answers. */
const operated = [];
const operations = {
  rollout: () => ({ state: 'failing', message: 'Waiting for 1 old replica', trouble: `cannot pull ${EVIL}` }),
  revisions: () => ({ revisions: [2, 1].map((number) => ({ number, created: '2026-01-01T00:00:00Z', images: [`web:${number}`], isCurrent: number === 2 })) }),
  undo: () => ({ message: 'rolled back' }),
  show: ({ path }) => ({ yaml: `replicas: ${OBJECTS[path].spec.replicas}\n`, seen: `seen ${OBJECTS[path].spec.replicas}` }),
  edit: ({ text }) => (text.includes('bad') ? refusal(422, 'replicas is bad') : { diff: `@@ -1 +1 @@\n-a\n+${text}` }),
  history: () => ({ since: '2026-01-01T00:00:00Z', changes: [{ time: '2026-01-01T00:00:00Z', by: EVIL, undoneBy: 3, diff: '-  a: "1"\n+  a: "2"\n' }] }),
  'drain-plan': () => ({ evicted: [{ namespace: 'shop', name: 'cache', uid: 'c', losesData: true }, { namespace: 'shop', name: 'web', uid: 'w' }],
    staying: [], warnings: [], refusal: null }),
};
/** Answers a request before the cluster does, unless it returns nothing. */
let intercept = () => null;
/** The open watches of whole objects, by path and selector. */
const objectWatches = {};
const POD = '/api/v1/namespaces/shop/pods/web-1';
const refusal = (status, message = 'no') => new Response(JSON.stringify({ message }), { status });

const meta = (name, more) => ({ name, uid: `uid-${name}`, creationTimestamp: '2026-01-01T00:00:00Z', resourceVersion: '7', ...more });
const table = (names, rows) => ({
  kind: 'Table', metadata: { resourceVersion: '7' }, columnDefinitions: names.map((name, at) => ({ name, priority: at > 4 ? 1 : 0 })),
  rows: rows.map(([metadata, ...cells]) => ({ cells, object: { metadata } })),
});
const owned = { namespace: 'shop', ownerReferences: [{ apiVersion: 'apps/v1', kind: 'ReplicaSet', name: 'web', uid: 'rs', controller: true }] };
const podRow = (name, node, ready = '1/1', status = 'Running') => [meta(name, owned), name, ready, status, 0, '5m', '10.0.0.1', node];
const POD_COLUMNS = ['Name', 'Ready', 'Status', 'Restarts', 'Age', 'IP', 'Node'];
const nodeRow = (name, status) => [meta(name), name, status, '<none>', '5m', 'v1'];
const NODE_COLUMNS = ['Name', 'Status', 'Roles', 'Age', 'Version'];
const resource = (kind, plural, scope = 'Namespaced', subresources = []) => ({
  resource: plural, responseKind: { kind }, scope, verbs: ['get', 'list', 'update', 'delete', 'watch'],
    subresources: subresources.map((subresource) => ({ subresource })),
});
const DISCOVERY = {
  '/api': { items: [{ metadata: {},
    versions: [{ version: 'v1', resources: [resource('Pod', 'pods'), resource('Node', 'nodes', 'Cluster'), resource('Service', 'services'),
    resource('Event', 'events'), resource('ConfigMap', 'configmaps'), resource('PersistentVolumeClaim', 'persistentvolumeclaims')] }] }] },
  '/apis': { items: [{ metadata: { name: 'apps' },
    versions: [{ version: 'v1', resources: [resource('Deployment', 'deployments', 'Namespaced', ['scale', 'status']),
    resource('StatefulSet', 'statefulsets'), resource('ReplicaSet', 'replicasets')] }] }] },
};
const template = (image) => ({ metadata: { labels: { app: 'web', 'pod-template-hash': image } }, spec: { containers: [{ name: 'c', image }] } });
const WEB = '/apis/apps/v1/namespaces/shop/deployments/web';
const OBJECTS = {
  '/api/v1/namespaces/kube-system': { metadata: meta('kube-system') },
  '/api/v1/namespaces/shop/pods/web-1': {
    metadata: meta('web-1', { ...owned, labels: { note: EVIL } }), spec: { nodeName: 'n1', containers: [{ name: 'c', image: EVIL }] },
    status: { phase: 'Running', containerStatuses: [{ name: 'c', ready: true, restartCount: 3,
      state: { running: { startedAt: '2026-01-01T00:00:00Z' } },
      lastState: { terminated: { exitCode: 137, reason: 'OOMKilled', finishedAt: '2026-01-01T00:00:00Z' } } }] },
  },
  '/api/v1/namespaces/shop/pods': { items: [{ metadata: meta('web-1', owned), spec: { containers: [{ name: 'log', image: 'l' },
    { name: 'c', command: ['serve'], args: [EVIL], ports: [{ containerPort: 8080 }] }] } }] },
  '/api/v1/nodes/n1': { metadata: meta('n1'), spec: {}, status: { capacity: { cpu: '2', memory: '4Gi' } } },
  '/apis/metrics.k8s.io/v1beta1/nodes/n1': { usage: { cpu: '1500m', memory: '2097152Ki' },
    past: [{ timestamp: '2026-01-01T00:00:00Z', usage: { cpu: '1750m', memory: '1048576Ki' } }] },
  '/api/v1/nodes/n1/proxy/stats/summary': { pods: [{ podRef: { name: 'web-1', namespace: 'shop' }, containers: [{ name: 'c', pid: 4711 }] }] },
  '/api/v1/namespaces/shop/services/web': { metadata: meta('web', { namespace: 'shop' }), spec: { selector: { app: 'web' }, ports: [{ port: 80 }] } },
  '/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices': { items: [{ ports: [{ name: 'http', port: 8080 }],
    endpoints: [{ addresses: ['10.0.0.1'], nodeName: 'n1', conditions: { ready: true }, targetRef: { kind: 'Pod', name: 'web-1', uid: 'uid-web-1' } }], metadata: meta('web-a') }] },
  [WEB]: {
    metadata: meta('web', { namespace: 'shop', generation: 2 }),
      spec: { replicas: 4, selector: { matchLabels: { app: 'web' } }, template: template('web:2') },
    status: { observedGeneration: 2, updatedReplicas: 3, readyReplicas: 4 },
  },
  '/api/v1/namespaces/shop/configmaps/a': { metadata: meta('a', { namespace: 'shop' }) },
  '/phalanx/v1/tree': { nodes: [{ node: 'n1', error: null, actors: [
    { path: 'agent/pods', state: { Restarting: { in_ms: 10 } }, uptime_ms: 0, restarts: 2, queue_len: 1, queue_max: 8, messages: 3,
      type_name: 'Pods', last_exit: { Panic: { message: EVIL, location: 'a.rs:1' } } },
    { path: 'agent', state: 'Running', uptime_ms: 5000, restarts: 0, queue_len: 0, queue_max: 0, messages: 0, type_name: 'RestForOne',
      last_exit: null }] }] },
  '/phalanx/v1/actors': {
    names: [{ name: 'wallet', placement: 'sharded', shards: 4, unassigned: 1, instances: 70, unanswered: 2, nodes: { n1: [0, 2], n2: [1] } }],
    nodes: [{ node: 'n1', stuck: [{ description: 'an actor of wallet is waiting', forMs: 7000 }] }, { node: 'n2', error: EVIL }] },
  '/api/v1/namespaces/shop/persistentvolumeclaims/data': { spec: {}, metadata: meta('data',
    { namespace: 'shop', annotations: { 'phalanx.dev/backup-status': JSON.stringify({ failure: EVIL, broken: ['b2'] }) } }) },
  '/api/v1/namespaces/shop/persistentvolumeclaims/db': { spec: { volumeName: 'pv' }, metadata: meta('db', { namespace: 'shop' }) },
  '/api/v1/persistentvolumes/pv': { spec: { claimRef: { namespace: 'shop', name: 'db' } }, status: { phase: 'Bound' }, metadata: meta('pv',
    { annotations: { 'phalanx.dev/replication': JSON.stringify({ primary: { node: 'n1' }, standby: { node: 'n2' }, state: 'Alone', aloneSinceS: 1 }) } }) },
  '/phalanx/v1/volume-backups/shop': { items: [
    { id: 'a1', claimUid: 'other', timeS: 1, bytes: null }, { id: 'b2', claimUid: 'uid-data', timeS: 2, bytes: 1_536 }] },
  '/readyz': 'ok',
};

/** A mock shell that echoes its input and ends on `exit`. */
function shell([channel, ...content], say, close) {
  const words = new TextDecoder().decode(Uint8Array.from(content));
  typed.push([channel, words]);
  if (channel !== 0) return;
  say([1, ...new TextEncoder().encode(`\u001b[32m${words}\u001b[0m\n`)]);
  if (!words.startsWith('exit')) return;
  say([3, ...new TextEncoder().encode('{"status":"Failure","details":{"causes":[{"reason":"ExitCode","message":"7"}]}}')]);
  close();
}

/** Returns an aborted response, as after a network change, the first time for each URL, and null afterwards. */
function breaksOff(path) {
  if (lost.includes(path)) return null;
  lost.push(path);
  return new Response(new ReadableStream({ start: (body) => body.error(new TypeError('network error')) }));
}

function cluster(method, url, body, headers) {
  const [path, parameters = ''] = url.split('?');
  asked.push(`${method} ${url}`);
  if (path === '/console/session') {
    const { key, visitor } = JSON.parse(body);
    visitors.push(visitor);
    if (key !== 'abc123' || !visitor || visitor !== visitors[0]) return new Response('{}', { status: 401 });
    return breaksOff(path) ?? { token: 'secret', namespace: 'default' };
  }
  if (headers.Authorization !== 'Bearer secret') return new Response('{}', { status: 401 });
  const early = intercept(method, url, body);
  if (early) return early;
  if (path.startsWith('/phalanx/v1/operations/')) {
    operated.push([path.split('/').at(-1), JSON.parse(body)]);
    return operations[path.split('/').at(-1)](JSON.parse(body));
  }
  const named = /^metadata\.name=(.*)/.exec(new URLSearchParams(parameters).get('fieldSelector'))?.[1];
  if (parameters.includes('watch=true')) return (objectWatches[named ? `${path}/${named}` : path] = []);
  if (named) return { metadata: { resourceVersion: '7' }, items: [OBJECTS[`${path}/${named}`]].filter(Boolean) };
  if (path === '/version') return breaksOff(path) ?? {};
  if (path === '/console/machines') {
    const links = dead ? { up: 0, down: 1, downTo: ['n2'], slowest: null } : { up: 1, down: 0, downTo: [], slowest: { node: 'n2', rttMs: 0.4 } };
    if (links.up > 0) links.rttMs = { n1: 0.4, n2: 0.4 };
    const node = (name, state, pid) => ({ name, state, pid, leaseAgeMs: 9, answers: true, links: pid && links, delayMs: name === 'n1' ? 20 : 0 });
    const nodes = [node('n1', 'Ready', 1), dead ? node('n2', 'Lost', null) : node('n2', 'Ready', 2)];
    const status = { leader: 'n1', faults: ['kill', 'start', 'crash'], nodes, advice: dead ? ['start n2 again'] : [] };
    if (dead) status.requests = { sent: 900, failed: 2, repeated: 0, slowestMs: 41.3 };
    return Promise.resolve(duringStatus?.()).then(() => ({ ...status, ...statusFields }));
  }
  // The Service responds while n2 is alive.
  if (path.endsWith('/services/web:80/proxy/')) return new Response('', { status: dead ? 503 : 200 });
  if (path === '/phalanx/v1/why/api/v1/namespaces/shop/pods/web-1') {
    return { obstacles: [{ says: `${EVIL} is in its way.`, evidence: [`event E: ${EVIL}`] }], well: null,
      past: [{ at: '2026-01-01T00:00:00Z', message: `left ${EVIL}` }] };
  }
  if (path.endsWith('/crash')) {
    crashed = path;
    return { done: 'killed' };
  }
  if (path === '/console/machines/n2/kill') {
    dead = true;
    atKill = page.textContent;
    return { done: 'n2 killed' };
  }
  if (path.endsWith('/exec') || path.endsWith('/attach')) return { hears: shell };
  if (path.endsWith('/ephemeralcontainers')) {
    [helped] = JSON.parse(body).spec.ephemeralContainers;
    const pod = structuredClone(OBJECTS[POD]);
    pod.spec.ephemeralContainers = [helped];
    pod.status.ephemeralContainerStatuses = [{ name: helped.name, state: { running: {} } }];
    objectWatches[POD].push({ type: 'MODIFIED', object: pod });
    return {};
  }
  if (parameters.includes('watch=1')) return (streams[path] = []);
  if (path === '/api/v1/pods' && headers.Accept.includes('Table')) return table(POD_COLUMNS, [podRow('web-1', 'n1'), podRow(EVIL, 'n2')]);
  if (path === '/api/v1/nodes') return table(NODE_COLUMNS, [nodeRow('n1', 'Ready'), nodeRow('n2', dead ? 'NotReady' : 'Ready')]);
  if (parameters.includes('NodeLost')) {
    const [at, message] = ['2026-01-01T00:00:00Z', 'It was lost with 7 pods: it stopped renewing its lease'];
    return { items: [{ reason: 'NodeLost', involvedObject: { kind: 'Node', name: EVIL }, message, firstTimestamp: at, lastTimestamp: at }] };
  }
  // A node's own events use its name as the UID.
  if (path.endsWith('/events') && parameters.includes('uid-n1')) return { items: [] };
  if (path.endsWith('/events') && !headers.Accept.includes('Table')) return { items: [{ metadata: meta('e'), type: 'Warning',
    reason: 'BackOff', message: EVIL, count: 2 }] };
  if (path === '/api/v1/configmaps') {
    const [name, more] = parameters.includes('continue=') ? ['second', {}] : ['first', { continue: 'x' }];
    if (name === 'second' && !broken) {
      broken = true;
      return new Response('{}', { status: 500 });
    }
    const part = table(['Name'], [[meta(name, { namespace: 'shop' }), name]]);
    return { ...part, metadata: { ...part.metadata, ...more } };
  }
  if (path.endsWith('/log')) return `2026-01-01T00:00:00Z \u001b[31mred\u001b[0m ${EVIL}\n`;
  if (method === 'PATCH' || method === 'DELETE') {
    patched = JSON.parse(body);
    return { ...OBJECTS[WEB], spec: patched.spec };
  }
  if (path === `${WEB}/scale`) return OBJECTS[WEB];
  if (path in DISCOVERY) return DISCOVERY[path];
  if (path === '/api/v1/events') {
    return table(['Last Seen', 'Type', 'Object'], [[meta('old', { namespace: 'shop' }), '2m5s', 'Normal', 'node/n1'],
      [meta('new', { namespace: 'shop' }), '45s', 'Warning', 'pod/web-1']]);
  }
  if (headers.Accept?.includes('Table')) return table(['Name', 'Age'], [[meta('thing', { namespace: 'shop' }), 'thing', '5m']]);
  if (path in OBJECTS) return OBJECTS[path];
  if (path === '/api/v1/pods') return { items: [] };
  if (path === '/api/v1/services') return { items: [OBJECTS['/api/v1/namespaces/shop/services/web']] };
  return new Response(JSON.stringify({ message: `${path} not found` }), { status: 404 });
}

/** The channels in the order of their creation. The first is that of the page. */
const channels = [];
globalThis.BroadcastChannel = class extends BroadcastChannel {
  constructor(name) {
    super(name);
    channels.push(this);
  }
};

const { ids: { page, notice, menu, tools, drains }, go } = browser('#key=abc123', cluster);
serveXterm();
const has = (words) => until(words, () => page.textContent.includes(words), () => page.textContent);
const button = (name) => page.querySelectorAll('button').find((element) => [element.textContent, element.getAttribute('aria-label')].includes(name));
const press = async (name) => {
  await until(`a button ${name}`, () => button(name), () => page.textContent);
  await button(name).click();
};
const marked = (name, within = page) => within.all().filter((element) => element.className.split(' ').includes(name));
const labeled = (name, within = page) => within.all().find((element) => element.getAttribute('aria-label') === name);
const lastInput = (name) => operated.findLast(([called]) => called === name)?.[1];

async function unfold(title) {
  const find = () => page.querySelectorAll('details').find((details) => details.firstChild.textContent === title);
  await until(title, find, () => page.textContent);
  find().open = true;
  await find().dispatch('toggle');
}

async function enter(input, value) {
  input.value = value;
  await input.dispatch('input');
}

async function confirm(name) {
  const dialog = () => document.body.querySelectorAll('dialog')[0];
  await until('a question', dialog);
  const { textContent } = dialog();
  await dialog().querySelectorAll('button').find((one) => one.textContent === name).click();
  return textContent;
}

/** Opens the Deployment's page, and waits for its watch. */
async function openWeb() {
  delete objectWatches[WEB];
  go('#/object/apps/deployments/shop/web');
  await until('a watch', () => objectWatches[WEB]?.close && button('Scale'));
}

/** Changes the Deployment as somebody else would. */
function changeWeb(spec, metadata = {}, type = 'MODIFIED') {
  const old = OBJECTS[WEB];
  OBJECTS[WEB] = { ...old, metadata: { ...old.metadata, ...metadata }, spec: { ...old.spec, ...spec } };
  objectWatches[WEB].push({ type, object: OBJECTS[WEB] });
}

const tests = {
  async 'the one-time key signs in despite aborted responses, and is removed from the URL'() {
    await import(process.argv[2] ?? './main.js');
    assert.equal(location.hash, '#/wall');
    assert.deepEqual([lost, visitors.length, notice.textContent], [['/console/session', '/version'], 2, '']);
    assert.ok(menu.textContent.startsWith('WallWorkloads'));
  },

  async 'a new tab gets the token from one that has it'() {
    const { begin, hasToken, sign } = await import('./api.js');
    const other = new BroadcastChannel('phalanx-console');
    const received = new Promise((resolve) => { other.onmessage = ({ data }) => resolve(data); });
    other.postMessage('token?');
    const session = await received;
    assert.deepEqual(session, { token: 'secret', namespace: 'default' });
    // Unlike a real tab, the page shares its storage with the new one, and would take the token first.
    channels[0].onmessage = null;
    sign('');
    other.onmessage = () => other.postMessage(session);
    await begin();
    assert.ok(hasToken());
    sign('');
    other.onmessage = null;
    await begin();
    const reloaded = new Promise((resolve) => { location.reload = resolve; });
    other.postMessage(session);
    await reloaded;
    assert.ok(hasToken(), 'a late token is used too');
    other.close();
  },

  async 'unscheduled pods are listed separately'() {
    await has('2/2pods Ready');
    await until('a watch', () => streams['/api/v1/pods']);
    const emit = (type, ...given) => streams['/api/v1/pods'].push({ type, object: table(POD_COLUMNS, [podRow('web-9', ...given)]) });
    const queue = page.querySelectorAll('section').find((element) => element.textContent.startsWith('Waiting for a node'));
    emit('ADDED', '<none>', '0/1', 'Pending');
    await has('2/3pods Ready');
    await until('its name', () => !queue.hidden && queue.textContent === 'Waiting for a node 1 podweb-9', () => queue.textContent);
    emit('MODIFIED', 'n1', '0/1', 'ContainerCreating');
    await until('a machine for it', () => queue.hidden && page.all().filter((element) => element.cell).length === 3);
    emit('DELETED', 'n1');
    await has('2/2pods Ready');
  },

  async 'a machine that is killed by a click runs the stopwatch until its pods are Ready elsewhere'() {
    await has('2/2pods Ready');
    await has('shop/web:80');
    await has('lease 9 ms · delayed by 20 ms\n1 of 1 links, 0.4 ms');
    await until('a watch', () => streams['/api/v1/pods'] && streams['/api/v1/nodes']);
    assert.equal(page.all().filter((element) => element.cell).length, 2);
    await has('1 link, 0.4 ms');
    await press('Kill a container on n1');
    assert.deepEqual([crashed, notice.textContent], ['/console/pods/shop/web-1/crash', 'killed']);
    const again = podRow('web-1', 'n1');
    again[4] = '1 (2s ago)';
    streams['/api/v1/pods'].push({ type: 'MODIFIED', object: table(POD_COLUMNS, [again]) });
    await until('its way back', () => /^web-1 was Ready again .* after its container was killed/.test(notice.textContent), () => notice.textContent);
    const service = page.querySelectorAll('select').find((element) => element.textContent.includes('shop/web:80'));
    service.value = '/api/v1/namespaces/shop/services/web:80/proxy/';
    await service.dispatch('change');
    const visits = page.all().find((element) => element.className === 'stats visits');
    assert.ok(visits.hidden, 'only the demo counts requests');
    await press('Kill n2');
    assert.equal(notice.textContent, 'n2 killed');
    assert.ok(atKill.includes('1/2pods Ready') && atKill.includes('killed, not detected yet'), atKill);
    await has('n2 was killed with 1 pod.');
    await has('0 of 1 links, none to n2');
    await has('start n2 again');
    assert.deepEqual([visits.hidden, visits.textContent], [false, '900requests sent2failed41 msslowest request']);
    const liveRegion = page.all().find((element) => element.getAttribute('role') === 'status');
    assert.equal(liveRegion.textContent, 'n2 was killed with 1 pod.');
    const emit = (type, row) => streams['/api/v1/pods'].push({ type, object: table(POD_COLUMNS, [row]) });
    streams['/api/v1/nodes'].push({ type: 'MODIFIED', object: table(NODE_COLUMNS, [nodeRow('n2', 'NotReady')]) });
    emit('ADDED', podRow('web-3', 'n1', '0/1', 'ContainerCreating'));
    emit('DELETED', podRow(EVIL, 'n2'));
    await has('1/2pods Ready');
    // The recovery could otherwise fall between two requests of the probe.
    await until('a failed request', () => /[1-9]\d* of \d+ failed/.test(page.textContent), () => page.textContent);
    emit('MODIFIED', podRow('web-3', 'n1'));
    await has('All pods are Ready again.');
    await has('n2killed1');
    await until('its requests', () => /n2killed1.*[1-9] of [1-9]/.test(page.textContent), () => page.textContent);
    assert.match(liveRegion.textContent, /^n2 was killed with 1 pod\. All pods were Ready again after \d/);
    await press('Start n2');
  },

  async 'a reopened wall lists earlier failures'() {
    go('#/pods');
    go('#/wall');
    const both = /n2killed1\d.*[1-9] of [1-9].*<img src=x onerror=alert\(1\)>lost7–––/;
    await until('both failures', () => both.test(page.textContent), () => page.textContent);
    assert.deepEqual(page.querySelectorAll('img'), []);
    dead = false;
    await has('Choose “Break things”');
    assert.ok(!page.textContent.includes('No machine has failed'), 'the list shows two failures');
    // That page makes no requests, so it does not observe the failure again.
    go('#/apply');
    dead = true;
  },

  async 'arrow keys move between machines, and stop at the edges'() {
    const { neighbour } = await import('./wall.js');
    const to = (...keys) => keys.map((key) => neighbour(key, 4, 7, () => 3));
    assert.deepEqual(to('ArrowLeft', 'ArrowRight', 'ArrowUp', 'Home', 'End'), [3, 5, 1, 0, 6]);
    assert.deepEqual(to('ArrowDown', 'Enter', 'Tab'), [null, null, null]);
    assert.equal(neighbour('ArrowRight', -1, 7, () => 3), null);
  },

  async 'a change redraws only its cells with many pods, and only its panel with many machines'() {
    const watches = (...kinds) => kinds.every((kind) => Object.hasOwn(streams[`/api/v1/${kind}`] ?? {}, 'push'));
    for (const kind of ['pods', 'nodes']) delete streams[`/api/v1/${kind}`];
    go('#/pods');
    // Otherwise the old page's watch could arrive late and be mistaken for the new page's.
    await until('a watch of pods alone', () => watches('pods'));
    for (const kind of ['pods', 'nodes']) delete streams[`/api/v1/${kind}`];
    go('#/wall');
    await until('a watch', () => watches('pods', 'nodes'));
    const emit = (type, ...rows) => streams['/api/v1/pods'].push({ type, object: table(POD_COLUMNS, rows) });
    const start = (from, to) => {
      const machines = Array.from({ length: to - from }, (_, at) => `m${from + at}`);
      streams['/api/v1/nodes'].push({ type: 'ADDED', object: table(NODE_COLUMNS, machines.map((name) => nodeRow(name, 'Ready'))) });
      emit('ADDED', ...machines.flatMap((name) => Array.from({ length: 20 }, (_, at) => podRow(`${name}-${at}`, name))));
    };
    const grids = () => page.all().filter(({ grid }) => grid);
    const drawn = (words, count) => until(`${words} and ${count} cells`, () => page.textContent.includes(words)
      && grids().every(({ grid }) => grid.changed.size === 0)
      && grids().reduce((sum, { grid }) => sum + grid.drawn, 0) === count, () => page.textContent.slice(0, 200));
    const [board] = page.all().filter((element) => element.className.startsWith('machines'));
    const click = async (name) => {
      // The fourth cell.
      await board.dispatch('click', { target: grids().find(({ grid }) => grid.all[3].pod.name === name), offsetX: 3.5 * 8, offsetY: 4 });
      assert.equal(location.hash, `#/object/core/pods/shop/${name}`);
    };

    start(0, 40);
    // One of them is on n2, which is lost.
    await drawn('801/802pods Ready', 802);
    assert.equal(page.all().filter((element) => element.cell).length, 0);
    let before = painted();
    emit('MODIFIED', podRow('m7-3', 'm7', '0/1', 'ContainerCreating'));
    await drawn('800/802pods Ready', 802);
    assert.equal(painted() - before, 4, 'the four sides of a cell that waits');
    before = painted();
    emit('DELETED', podRow('m7-3', 'm7'));
    await drawn('800/801pods Ready', 801);
    assert.equal(painted() - before, 1, 'the last one takes its place');
    await click('m7-19');

    start(40, 60);
    await drawn('1200/1201pods Ready', 1_201);
    emit('MODIFIED', podRow('m7-4', 'm7', '0/1', 'ContainerCreating'));
    await drawn('1199/1201pods Ready', 1_201);
    await until('drawings alone', () => page.querySelectorAll('canvas').length === 0);
    const [picture] = grids().find(({ grid }) => grid.all[4].pod.name === 'm7-4').children;
    const cells = (path) => path.getAttribute('d').match(/M/g).length;
    assert.deepEqual(picture.children.map((path) => [path.dataset.state, cells(path)]), [['ready', 18], ['waiting', 4]]);
    await click('m7-19');
    const names = board.children.flatMap((row) => row.children.map((panel) => panel.querySelectorAll('a')[0].textContent));
    assert.deepEqual([names.length, names[2], names.at(-1)], [62, 'm2', 'n2']);
    assert.ok(board.children.length > 1, 'they stand in rows');
  },

  async 'names that users chose are text on every page'() {
    for (const [hash, words] of [
      ['#/pods', EVIL], ['#/object/core/pods/shop/web-1', `note=${EVIL}`], ['#/object/core/pods/shop/web-1', `red ${EVIL}`],
      ['#/object/core/pods/shop/web-1', 'OOMKilled, exit code 137'], ['#/object/core/pods/shop/web-1', '2 times'],
      ['#/object/core/pods/shop/web-1', `${EVIL} is in its way.event E: ${EVIL}`], ['#/object/core/pods/shop/web-1', `ago: left ${EVIL}`],
        ['#/tree', `Panic: ${EVIL}: a.rs:1`], ['#/tree', `n2: ${EVIL}`],
      ['#/tree', 'walletsharded4, 1 without a node702n1: 2, n2: 1'], ['#/tree', 'n1: an actor of wallet is waiting'],
    ]) {
      go(hash);
      await has(words);
      assert.deepEqual(page.querySelectorAll('img'), []);
    }
  },

  async 'a terminal loads despite an aborted request, sends its input, and shows the output'() {
    go('#/object/core/pods/shop/web-1');
    await press('Open a terminal');
    await until('its size', () => typed.length > 0);
    const command = new URLSearchParams(asked.findLast((line) => line.includes('/exec')).split('?')[1]);
    assert.deepEqual([command.get('tty'), command.get('stdin'), command.get('stderr'), command.get('container')], ['true', 'true', null, 'c']);
    assert.deepEqual(typed[0], [4, '{"Width":80,"Height":24}']);
    const terminal = terminals.at(-1);
    terminal.type('ls');
    await until('an answer', () => terminal.shown.includes('ls'), () => terminal.shown);
    assert.deepEqual(typed.at(-1), [0, 'ls']);
    terminal.type('exit\r');
    await has('The command exited with code 7.');
    assert.ok(!terminal.isDisposed, 'the output stays on the page');
    assert.ok(!button('Open a terminal').disabled);
  },

  async 'a pod without a shell gets a container that has one'() {
    delete objectWatches[POD];
    go('#/object/core/pods/shop/web-1');
    await until('a watch', () => objectWatches[POD]?.close);
    await press('Start and attach');
    assert.deepEqual(helped, { name: 'debugger-1', image: 'busybox', stdin: true, tty: true, targetContainerName: 'c' });
    const attached = '/attach?container=debugger-1&tty=true&stdout=true&stdin=true';
    await until('its terminal', () => asked.some((line) => line.endsWith(attached)), () => asked.join('\n'));
  },

  async 'each page renders its content'() {
    for (const [hash, words] of [
      ['#/workloads', 'thing'], ['#/nodes', 'n2'], ['#/services', 'thing'], ['#/kinds', 'ConfigMap'],
        ['#/list/apps/replicasets', 'thing'],
      ['#/object/core/nodes/-/n1', 'CPU: 1.50 of 2.00 cores, peak 1.75'],
      ['#/object/core/nodes/-/n1', 'BackOff'], ['#/object/core/services/shop/web', 'http 8080/TCP'],
      ['#/object/core/services/shop/web', `n1c: serve ${EVIL}`],
      ['#/object/core/services/shop/web', `serve ${EVIL}, process 4711 on n1`], ['#/object/core/pods/shop/web-1', 'c: process 4711 on n1: '],
      ['#/object/core/services/shop/web', 'web.shop.svc'],
      ['#/object/apps/deployments/shop/web', 'Up to date 3 of 4'], ['#/object/core/pods/shop/nope', 'not found'], ['#/nonsense', 'pods Ready'],
    ]) {
      go(hash);
      await has(words);
    }
  },

  async 'a table leaves rows alone that have not changed'() {
    delete streams['/api/v1/pods'];
    go('#/pods');
    await until('a watch', () => Object.hasOwn(streams['/api/v1/pods'] ?? {}, 'push'));
    const lines = () => page.querySelectorAll('tr').slice(1);
    const names = () => lines().map((line) => line.querySelectorAll('a')[0]?.textContent).join();
    const [evil, web] = lines();
    assert.equal(names(), `${EVIL},web-1`);
    const emit = (type, row) => streams['/api/v1/pods'].push({ type, object: table(POD_COLUMNS, [row]) });
    emit('MODIFIED', podRow('web-1', 'n1', '0/1', 'CrashLoopBackOff'));
    emit('ADDED', podRow('api-1', 'n1'));
    await until('three pods', () => names() === `${EVIL},api-1,web-1`, names);
    assert.ok(lines()[0] === evil && lines()[2] !== web && lines()[2].textContent.includes('CrashLoopBackOff'));
    emit('DELETED', podRow(EVIL, 'n2'));
    await until('two pods', () => names() === 'api-1,web-1', names);
  },

  async 'events are shown newest first, and link to their objects'() {
    go('#/events');
    await has('pod/web-1');
    assert.match(page.textContent, /shop\d+ sWarningpod\/web-1shop2m \d+sNormalnode\/n1/);
    const links = page.querySelectorAll('a').map((link) => link.getAttribute('href'));
    assert.ok(['#/object/core/pods/shop/web-1', '#/object/core/nodes/-/n1'].every((link) => links.includes(link)), links.join());
  },

  async 'an interrupted list restarts from the beginning'() {
    go('#/list/core/configmaps');
    await has('second');
    assert.ok(broken && page.textContent.includes('shopfirst'), page.textContent);
  },

  async 'a rollout shows the verdict of the server, and is undone from the generation that was seen'() {
    await openWeb();
    await has(`Waiting for 1 old replicacannot pull ${EVIL}`);
    await has('Rollout failing');
    await press('Undo rollout');
    assert.deepEqual([notice.textContent, lastInput('undo')], ['rolled back', { path: WEB, generation: 2 }]);
    await unfold('Revisions');
    await press('Roll back to 1');
    assert.deepEqual(lastInput('undo'), { path: WEB, generation: 2, revision: 1 });
  },

  async 'the count follows the object, and Scale never undoes a change that the user did not see'() {
    await openWeb();
    await unfold('YAML');
    changeWeb({ replicas: 6 });
    await has('replicas: 6');
    assert.equal(labeled('Replicas').value, '6');

    await enter(labeled('Replicas'), 7);
    changeWeb({ replicas: 9 });
    await has('replicas: 9');
    assert.equal(labeled('Replicas').value, '7');
    patched = null;
    await press('Scale');
    assert.match(notice.textContent, /has changed/);
    assert.deepEqual([patched, labeled('Replicas').value], [null, '9']);

    await enter(labeled('Replicas'), 2);
    // The status changes between the read and the write.
    intercept = (method) => {
      if (method !== 'PATCH') return null;
      intercept = () => null;
      OBJECTS[WEB].metadata.resourceVersion = '8';
      return refusal(409);
    };
    await press('Scale');
    assert.deepEqual(patched, { metadata: { resourceVersion: '8' }, spec: { replicas: 2 } });
  },

  async 'a toggle names what it does, and a deletion names the object that was asked about'() {
    await openWeb();
    await press('Pause');
    assert.deepEqual(patched.spec, { paused: true });
    changeWeb({ paused: true });
    await until('the other name', () => button('Resume'));

    const deleted = button('Delete').click();
    changeWeb({}, {}, 'DELETED');
    await has('no longer exists');
    changeWeb({}, { uid: 'another' }, 'ADDED');
    await has('deleted and created again');
    await confirm('Delete');
    await deleted;
    assert.deepEqual(patched.preconditions, { uid: 'uid-web' });
  },

  async 'a page says that it is not current for as long as its watch is broken'() {
    await openWeb();
    intercept = (_, url) => url.includes('/deployments?') && refusal(500);
    objectWatches[WEB].close();
    await has('Not current: no');
    intercept = () => null;
    await until('no note', () => marked('stale').length === 0, () => page.textContent);
  },

  async 'an object is current for a user who may only get it, and can be scaled by one who may not'() {
    intercept = (_, url) => url.includes('/deployments?') && refusal(403);
    go('#/object/apps/deployments/shop/web');
    await until('its count', () => labeled('Replicas')?.value === '9');
    OBJECTS[WEB].spec.replicas = 3;
    await until('its new count', () => labeled('Replicas').value === '3');
    assert.deepEqual(marked('forbidden'), []);

    intercept = (_, url) => url.includes('/deployments') && !url.endsWith('/scale') && refusal(403);
    go('#/object/apps/deployments/shop/web');
    await until('its count', () => labeled('Replicas')?.value === '3');
    await enter(labeled('Replicas'), 4);
    await press('Scale');
    assert.deepEqual([marked('forbidden').length, patched.spec], [1, { replicas: 4 }]);
  },

  async 'what may not be read is not permitted, and never zero, empty or healthy'() {
    const isForbidden = /\/(pods|nodes|events|endpointslices|machines|tree|actors|why)\b/;
    intercept = (_, url) => isForbidden.test(url) && refusal(403);
    for (const [hash, count] of [['#/pods', 1], ['#/events', 1], ['#/tree', 2], ['#/object/core/services/shop/web', 3], ['#/wall', 4]]) {
      go(hash);
      await until(`${count} notes on ${hash}`, () => marked('forbidden').length === count, () => page.textContent);
      assert.ok(marked('forbidden').every(({ textContent }) => textContent.startsWith('Not permitted')));
      assert.doesNotMatch(page.textContent, /\b0\b|None\.|No (machine|endpoints|recent)|no pods/);
    }
    intercept = (_, url) => /\/(nodes|machines)\b/.test(url) && refusal(403);
    go('#/wall');
    await has('2/2pods ReadyNot permittedmachines up');
    await has('state: not permitted\n1 of 1 pods Ready');
  },

  async 'the namespaces follow a watch, and a ServiceAccount that may not list them gets its own'() {
    streams['/api/v1/namespaces'].push({ type: 'ADDED', object: table(['Name'], [[meta('fresh'), 'fresh']]) });
    await until('the new namespace', () => labeled('Namespace', tools).textContent.includes('fresh'));

    const { namespaceChooser, settle } = await import('./namespaces.js');
    intercept = (method) => (method === 'POST' ? { status: { userInfo: { username: 'system:serviceaccount:shop:viewer' } } } : refusal(403));
    sessionStorage.removeItem('phalanx-namespace');
    await settle();
    const ended = new AbortController();
    const chooser = namespaceChooser(ended.signal, () => {});
    await until('a way to type another', () => !labeled('Other namespace', chooser).hidden);
    assert.equal(labeled('Namespace', chooser).value, 'shop');
    ended.abort();
    sessionStorage.setItem('phalanx-namespace', '');
  },

  async 'a broken log resumes without its partial line, and marks a gap'() {
    const streamed = [['1Z a\n', '2Z ha'], ['1Z a\n', '2Z half\n'], ['9Z z\n']];
    intercept = (_, url) => url.includes('/log?') && (streamed.shift() ?? ['9Z z\n']).map((line) => `2026-01-01T00:00:0${line}`).join('');
    go('#/object/core/pods/shop/web-1');
    await until('the last line', () => labeled('Logs')?.textContent.endsWith('z'));
    assert.deepEqual(labeled('Logs').children.map((line) => line.className || line.textContent), ['a', 'half', 'gap', 'z']);
  },

  async 'ages tick'() {
    OBJECTS[WEB].metadata.creationTimestamp = new Date().toISOString();
    await openWeb();
    const [age] = page.querySelectorAll('time');
    const first = age.textContent;
    await until('a later age', () => age.textContent !== first);
  },

  async 'earlier versions are listed with a rollback command'() {
    go('#/object/core/configmaps/shop/a');
    await until('its parts', () => page.querySelectorAll('details').length > 1);
    const details = page.querySelectorAll('details').at(-1);
    details.open = true;
    await details.dispatch('toggle');
    await has(`ago, by ${EVIL}. To roll back: phalanx rollback -n shop configmaps/a --to 3`);
    assert.deepEqual(details.querySelectorAll('div').filter((line) => line.className === 'added').map((line) => line.textContent),
      ['added: +   a: "2"']);
  },

  async 'the logs of all pods of a workload are combined'() {
    go('#/object/apps/deployments/shop/web');
    await until('its parts', () => page.querySelectorAll('details').length > 2);
    const details = page.querySelectorAll('details').at(-1);
    details.open = true;
    await details.dispatch('toggle');
    await has(`web-1/log  red ${EVIL}`);
    await has(`web-1/c  red ${EVIL}`);
    details.open = false;
    await details.dispatch('toggle');
  },

  async 'manifests are previewed, and applied against what the preview saw'() {
    const made = { display: 'configmap/a', group: '', plural: 'configmaps', namespace: 'default', name: 'a', action: 'created', warnings: [] };
    operations.apply = () => ({ documents: [{ ...made, seen: 'absent', diff: '+a: b' }, { error: EVIL }] });
    go('#/apply');
    await enter(labeled('Manifests'), 'text');
    go('#/pods');
    go('#/apply');
    assert.deepEqual([labeled('Manifests').value, button('Apply').hidden], ['text', true]);

    await press('Check');
    await has('configmap/a would be created');
    await has(`+ a: b${EVIL}`);
    await enter(labeled('Manifests'), 'other text');
    assert.ok(button('Apply').hidden);
    await press('Check');
    assert.deepEqual([button('Apply').hidden, lastInput('apply').seen], [false, undefined]);
    await press('Apply');
    await has('configmap/a created');
    assert.deepEqual(lastInput('apply'), { text: 'other text', namespace: 'default', seen: ['absent', null] });
  },

  async 'a claim lists its backups, newest first, with their failures'() {
    go('#/object/core/persistentvolumeclaims/shop/data');
    for (const words of [`failed: ${EVIL}`, 'b2 damaged', '1.5 KiBa1 (earlier claim)']) await has(words);
  },

  async 'a replicated claim shows a standby that is not current'() {
    go('#/object/core/persistentvolumeclaims/shop/db');
    await has('n2, not current for ');
  },

  async 'a drain names the data that it loses, goes on across pages, and ends when it is cancelled or uncordoned'() {
    for (const end of ['cancelled', 'was uncordoned', 'is drained']) {
      let state = 'draining';
      operations.drain = () => ({ state, left: ['c', 'w'], message: state === 'draining' ? 'A budget is in the way.' : `n1 ${end}.` });
      go('#/object/core/nodes/-/n1');
      await until('a way to do that', () => button('Drain'), () => page.textContent);
      button('Drain').click();
      assert.match(await confirm('Evict'), /shop\/cache loses its emptyDir data/);
      go('#/pods');
      await until('its progress', () => drains.textContent.includes('A budget'));
      assert.deepEqual(lastInput('drain').confirmed, ['c']);

      if (end === 'cancelled') await drains.querySelectorAll('button')[0].click();
      else state = end.split(' ')[1];
      await until(end, () => notice.textContent.includes(end) && drains.textContent === '', () => notice.textContent);
    }
    assert.equal(operated.filter(([name, { left }]) => name === 'drain' && !left).length, 3);
  },

  async 'an edit is previewed, survives a change of the object, and is saved against the version that was opened'() {
    await openWeb();
    await unfold('YAML');
    await press('Edit');
    await enter(labeled('YAML'), 'replicas: bad');
    await press('Check');
    await has('replicas is bad');
    assert.ok(button('Save').hidden);

    await enter(labeled('YAML'), 'replicas: 5');
    changeWeb({ replicas: 8 });
    await has('replicas: 8');
    await press('Check');
    await has('+ replicas: 5');
    await press('Save');
    assert.deepEqual([notice.textContent, lastInput('edit')], ['Saved.', { path: WEB, text: 'replicas: 5', seen: 'seen 3', dryRun: false }]);
  },

  async 'a status that was in flight when a machine was lost does not revive it'() {
    dead = false;
    delete streams['/api/v1/nodes'];
    go('#/wall');
    await until('a watch', () => streams['/api/v1/nodes']);
    await has('2/2machines up');
    const seen = [];
    duringStatus = async () => {
      seen.push(page.textContent);
      if (seen.length !== 3) return;
      dead = true;
      streams['/api/v1/nodes'].push({ type: 'MODIFIED', object: table(NODE_COLUMNS, [nodeRow('n2', 'NotReady')]) });
      await has('1/2machines up');
    };
    await until('the next status', () => seen.length > 3);
    assert.ok(seen[3].includes('1/2machines up'), seen[3]);
  },

  async 'the wall shows nothing as Ready without a quorum, and recovers from a death that was never detected'() {
    dead = false;
    go('#/apply');
    go('#/wall');
    await has('2/2pods Ready2/2machines up');
    const nodes = [{ name: 'n1', state: 'Ready', answers: true }, { name: 'n2', state: 'Stopped', running: false }];
    await until('its buttons', () => button('Kill n2'));
    statusFields = { leader: null, nodes, servers: { spare: -1 } };
    await press('Kill n2');
    await has('?/2pods: no quorum1/2machines up');
    await until('no Ready pod', () => !page.textContent.includes('pods Ready'), () => page.textContent);

    dead = false;
    statusFields = {};
    await has('2/2pods Ready2/2machines up');
    await has('All pods are Ready again.');
  },

  async 'the requests of the demo are plotted, and count towards a failure'() {
    go('#/apply');
    statusFields = { requests: { sent: 100, failed: 0, slowestMs: 1 } };
    go('#/wall');
    await has('100requests sent');
    await has('2/2pods Ready');
    await press('Kill n2');
    statusFields = { requests: { sent: 200, failed: 7, slowestMs: 1 } };
    await has('……7 of ');
    await until('a mark', () => page.querySelectorAll('text').some((label) => label.textContent === 'n2 killed'));
    dead = false;
    statusFields = {};
  },

  async 'a completed pod is not counted on its machine'() {
    go('#/apply');
    delete streams['/api/v1/pods'];
    go('#/wall');
    await until('a watch', () => streams['/api/v1/pods']);
    const pods = [podRow('migrate', 'n1', '0/1', 'Completed'), podRow('web-2', 'n1')];
    streams['/api/v1/pods'].push({ type: 'ADDED', object: table(POD_COLUMNS, pods) });
    await has('2 of 2 pods Ready');
  },
};

for (const [name, test] of Object.entries(tests)) {
  try {
    await test();
    intercept = () => null;
  } catch (error) {
    console.error(`${name}\n${error.stack}`);
    process.exit(1);
  }
}
console.log(`${Object.keys(tests).length} tests`);
// Pages keep watching until their tab is closed.
process.exit(0);

// Tests of the pure modules. Run with `node core_test.mjs`. `cargo test` runs them if node is installed.
import assert from 'node:assert/strict';

import { Catalog, OBJECTS_MAX, REQUESTS_MAX } from './catalog.js';
import { displayName, columnAt, compare, firstOf, markOf, podOf, rowOf, secondsOf, selectorText } from './cells.js';
import { pathsOf, pitchOf, shapeOf } from './pod_grid.js';
import { Frames } from './frames.js';
import { between, summarizeLinks } from './mesh.js';
import { fromEvents, loadFailures, newest, others, storeFailures } from './failure_history.js';
import { Liveness } from './liveness.js';
import { lineOf, LogCursor } from './log_cursor.js';
import { barsOf, placeMarks } from './plot.js';
import { portsOf } from './probe.js';
import { routesOf } from './routes.js';
import { Stopwatch } from './stopwatch.js';
import { Visits } from './visits.js';

/** @type {(host?: string, path?: string, options?: object) => string | undefined} The link of an Ingress with one route. */
function linkOf(host, path, { pathType = 'Prefix', address = { ip: '192.0.2.1' }, tls, annotations } = {}) {
  const spec = { tls, rules: [{ host, http: { paths: [{ path, pathType, backend: {} }] } }] };
  return routesOf({ metadata: { annotations }, spec, status: { loadBalancer: { ingress: [address] } } })[0].url?.href;
}

/** @type {(namespace: string, names: string[], read: (path: string) => object) => Promise<Catalog>} */
async function catalogOf(namespace, names, read) {
  const kinds = names.map((kind) => ({ group: '', version: 'v1', kind, plural: `${kind.toLowerCase()}s`, namespaced: true, shortNames: [] }));
  const catalog = new Catalog(namespace, async (path) => ({ kind: 'Table', ...read(path) }));
  await catalog.load(kinds, new AbortController().signal, () => {});
  return catalog;
}

/** @type {(name: string) => object} A table row of a server that ignores `brief`. */
const namedRow = (name) => ({ object: { kind: 'PartialObjectMetadata', metadata: { name, namespace: 'shop' } } });

/** @type {(fields?: object) => object} The status of a cluster in which n2 has these fields. */
const statusWith = (fields) => ({ leader: 'n1', nodes: [{ name: 'n2', state: 'Ready', running: true, answers: true, ...fields }] });

/** @type {(...streams: string[][]) => string[]} What a log shows of these streams, whose lines are `SECOND WORDS`. */
function resumed(...streams) {
  const cursor = new LogCursor();
  return streams.flatMap((stream) => {
    cursor.resume();
    const { fresh, isAfterGap } = cursor.take(stream.map((line) => lineOf(`2026-01-01T00:00:0${line.replace(' ', 'Z ')}`)));
    return [...(isAfterGap ? ['gap'] : []), ...fresh.map(({ words }) => words)];
  });
}

const tests = {
  'a route links to the scheme and port that serve it'() {
    const address = { ip: '2001:db8::1', ports: [{ port: 8080 }, { port: 8443 }] };
    const tls = [{ hosts: ['*.a.test'] }];
    assert.equal(linkOf('a.test', '/c++'), 'http://a.test/c++');
    assert.equal(linkOf('b.a.test', '/', { address, tls }), 'https://b.a.test:8443/');
    assert.equal(linkOf('c.b.a.test', '/', { address, tls }), 'http://c.b.a.test:8080/');
    assert.equal(linkOf(undefined, undefined, { address, tls }), 'http://[2001:db8::1]:8080/');
    assert.equal(linkOf('a.test', '/', { address: { ports: [{ port: 443 }, { port: 80 }] } }), 'http://a.test/');
    assert.equal(linkOf('a.test', '/', { address: null }), undefined);
  },

  'wildcards, patterns and disguised hosts get no link, and a path stays a path'() {
    for (const host of ['*.a.test', 'javascript:alert(1)', 'a.test@b.test', 'a.test/b', '0x7f.1', 'a.1', '<b>']) {
      assert.equal(linkOf(host, '/'), undefined, host);
    }
    assert.equal(linkOf('a.test', '/*', { pathType: 'ImplementationSpecific' }), undefined);
    assert.equal(linkOf('a.test', '/(.*)', { annotations: { 'nginx.ingress.kubernetes.io/rewrite-target': '/$1' } }), undefined);
    assert.equal(linkOf('a.test', '//b.test/?#<'), 'http://a.test//b.test/%3F%23%3C');
    assert.equal(linkOf('a.test', '@b.test'), 'http://a.test/@b.test');
  },

  async 'a search is bounded, reads small kinds beside huge ones, and reports its gaps'() {
    for (const rows of [[], Array(500).fill(namedRow('a-web'))]) {
      let requests = 0;
      const catalog = await catalogOf('shop', ['Pod', 'Role', 'Service'], (path) => {
        requests += 1;
        if (path.includes('/roles')) throw Object.assign(new Error('forbidden'), { code: 403 });
        return path.includes('/pods') ? { rows, metadata: { continue: 'more' } } : { rows: [namedRow('web')] };
      });

      assert.ok(requests <= REQUESTS_MAX && catalog.entries.length <= OBJECTS_MAX + rows.length);
      assert.match(catalog.gaps.map(({ kind, reason }) => `${kind.kind}: ${reason}`).join(), /^Role: Not permitted,Pod: Too many/);
      assert.equal(catalog.find('WEB', 1).first[0].kind.kind, 'Service');
      assert.equal(catalog.find('shop service/web', 1).count, 1);
    }
  },

  async 'a server that ignores `brief` is never asked for the metadata of Secrets'() {
    const kinds = ['Secret', 'Pod', 'Role', 'Service', 'Job', 'Lease'];
    const asked = [];
    const read = (path) => {
      if (!path.includes('/secrets')) return { rows: [namedRow('web')] };
      asked.push(path);
      return { rows: [{ cells: ['login'], object: null }] };
    };

    assert.equal((await catalogOf('', kinds, read)).gaps[0].kind.kind, 'Secret');
    assert.equal((await catalogOf('shop', kinds, read)).find('login', 1).first[0].namespace, 'shop');
    assert.deepEqual(asked, ['/api/v1/namespaces/shop/secrets?limit=500&brief=true&includeObject=None']);
  },

  'a row keeps its cells and metadata'() {
    const columns = ['Name', 'Ready', 'Status', 'Node'].map((name) => ({ name }));
    const row = (status, ready = '1/1', more = {}) => rowOf(columns, {
      cells: ['web-1', ready, status, 'n1'],
      object: { metadata: { name: 'web-1', namespace: 'a', uid: 'u', managedFields: [1], ownerReferences: [
        { kind: 'X', uid: 'x' }, { kind: 'ReplicaSet', name: 'web', uid: 'rs', controller: true }], ...more } },
    });
    const state = (...given) => podOf(columns, row(...given)).state;
    assert.equal(columnAt(columns, 'Node'), 3);
    assert.deepEqual(podOf(columns, row('Running')).owner, { kind: 'ReplicaSet', name: 'web', uid: 'rs' });
    assert.equal(state('Running'), 'ready');
    assert.equal(state('Running', '1/2'), 'waiting');
    assert.equal(state('Running', '1/1', { deletionTimestamp: 'now' }), 'ending');
    assert.equal(state('CrashLoopBackOff', '0/1'), 'failed');
    assert.equal(state('ContainerCreating', '0/1'), 'waiting');
    assert.equal(state('Completed', '0/1'), 'done');
    assert.deepEqual(['pod-10', 'pod-9'].sort(compare), ['pod-9', 'pod-10']);
  },

  'a label selector is formatted as a query parameter'() {
    const matchExpressions = [{ key: 'tier', operator: 'In', values: ['a', 'b'] }, { key: 'old', operator: 'DoesNotExist' }];
    assert.equal(selectorText({ matchLabels: { app: 'web' }, matchExpressions }), 'app=web,tier in (a,b),!old');
    assert.deepEqual([selectorText({ app: 'web' }), selectorText(undefined)], [null, null]);
  },

  'a partial sort matches the start of a full sort'() {
    const all = Array.from({ length: 2_000 }, (_, at) => ({ at, key: (at * 7919) % 500 }));
    const order = (a, b) => compare(a.key, b.key);
    for (const given of [all, [...all].sort(order), [...all].sort(order).reverse(), all.slice(0, 5), []]) {
      assert.deepEqual(firstOf(given, 30, order), [...given].sort(order).slice(0, 30));
    }
  },

  'a frame draws each item once, visible items first, and defers the rest'() {
    const asked = [];
    globalThis.requestAnimationFrame = (paint) => asked.push(paint);
    const [drawn, signal] = [[], { aborted: false }];
    let ends = 0;
    const frames = new Frames(signal, { isSeen: (thing) => thing === 'c', draw: (thing) => drawn.push(thing), end: () => { ends += 1; } });
    frames.soon('a', 'b', 'c');
    frames.soon('c', 'a');
    assert.equal(asked.length, 1);
    frames.now(0);
    assert.deepEqual(drawn, ['c'], 'there was no time for more');
    frames.now();
    assert.deepEqual([drawn, ends], [['c', 'a', 'b'], 2]);
    asked.pop()();
    assert.deepEqual([drawn.length, ends, asked.length], [3, 3, 0]);
    signal.aborted = true;
    frames.soon('a');
    assert.equal(asked.length, 0);
  },

  'cells shrink until all fit, and states differ in shape'() {
    assert.deepEqual([0, 80, 100, 1_000, 90_000].map((count) => pitchOf(120, 52, count)), [8, 8, 7, 2, 2]);
    const shapes = ['ready', 'waiting', 'ending', 'failed'].map((state) => shapeOf(state, 7));
    assert.equal(new Set(shapes.map(String)).size, 4);
    assert.ok(shapes.flat().every(([x, y, width, height]) => x >= 0 && y >= 0 && x + width <= 7 && y + height <= 7));
    // Two rows of two, and one without a neighbour.
    const paths = pathsOf(['ready', 'ready', 'ending', 'ready', 'ready'], 8, 2);
    assert.deepEqual([...paths.keys()], ['ready', 'ending']);
    assert.equal(paths.get('ready'), 'M0 0h7v7h-7zM8 0h7v7h-7zM8 8h7v7h-7zM0 16h7v7h-7z');
    assert.ok(paths.get('ending').startsWith('M0 8h3v3h-3zM4 8'));
    assert.ok(['waiting', 'failed'].every((state) => shapeOf(state, 1).every(([x, y]) => x === 0 && y === 0)));
  },

  'the stopwatch stops when as many pods are Ready on the other machines'() {
    const watch = new Stopwatch();
    const owner = { kind: 'ReplicaSet', name: 'web', uid: 'rs' };
    const pod = (uid, node, state = 'ready') => ({ uid, node, state, owner });
    watch.reset([pod('a', 'n1'), pod('b', 'n2'), pod('c', 'n2'), { uid: 'd', node: 'n2', state: 'ready', owner: null }], 0);
    const run = watch.died('n2', 'kill', 100);
    assert.equal(run.lost, 3);
    assert.equal(watch.died('n2', 'kill', 110), null, 'nobody dies twice');
    watch.machine('n2', true, 150);
    assert.equal(run.ready, null, 'the cluster does not know yet');
    watch.machine('n2', false, 600);
    watch.pod(pod('e', 'n1', 'waiting'), false);
    watch.check(620);
    watch.pod(pod('f', '', 'waiting'), false);
    watch.check(630);
    assert.equal(run.replaced, null, 'f has no machine');
    watch.pod(pod('f', 'n3', 'waiting'), false);
    watch.check(640);
    watch.pod(pod('b', 'n2'), true);
    watch.check(650);
    watch.pod(pod('e', 'n1'), false);
    watch.check(800);
    assert.equal(watch.open().length, 1);
    watch.pod(pod('f', 'n3'), false);
    watch.check(900);
    assert.deepEqual([run.noticed, run.replaced, run.ready], [500, 540, 800]);
    watch.machine('n2', true, 2000);
    assert.equal(watch.dead.size, 0, 'it is back');
  },

  'the stopwatch handles an observed failure, a machine without pods, and a false alarm'() {
    const watch = new Stopwatch();
    watch.machine('n1', false, 50);
    assert.deepEqual([watch.runs[0].how, watch.runs[0].noticed, watch.runs[0].ready], ['lost', 0, 0]);
    watch.died('n2', 'kill', 60);
    watch.spared('n2');
    assert.equal(watch.runs.length, 1);
    watch.reset([{ uid: 'a', node: 'n3', state: 'ready', owner: { kind: 'ReplicaSet', uid: 'rs' } }], 70);
    watch.died('n3', 'kill', 100);
    watch.check(400_000);
    assert.ok(watch.runs[0].gaveUp && watch.open().length === 0);
  },

  'pods that vanish before their machine is seen dead are lost with it'() {
    const watch = new Stopwatch();
    const pod = (uid, node, state = 'ready') => ({ uid, node, state, owner: { kind: 'ReplicaSet', name: 'web', uid: 'rs' } });
    const alone = { uid: 'd', node: 'n2', state: 'ready', owner: null };
    watch.reset([pod('a', 'n1'), pod('b', 'n2'), alone], 0);
    watch.pod(pod('b', 'n2'), true, 500);
    watch.pod(alone, true, 505);
    watch.machine('n2', false, 520);
    const [run] = watch.runs;
    assert.deepEqual([run.how, run.at, run.lost, run.noticed, run.ready], ['lost', 500, 2, 20, null]);
    watch.pod(pod('c', 'n3'), false, 1_500);
    watch.check(1_500);
    assert.deepEqual([run.replaced, run.ready], [1_000, 1_000]);
    watch.pod(pod('c', 'n3'), true, 2_000);
    watch.machine('n3', false, 9_000);
    assert.equal(watch.runs[0].lost, 0, 'somebody deleted that one');
  },

  async 'earlier failures are loaded from local storage and from events'() {
    const kept = new Map();
    const storage = { getItem: (name) => kept.get(name) ?? null, setItem: (name, value) => kept.set(name, value) };
    const event = (name, lost, firstTimestamp, lastTimestamp = firstTimestamp) => ({ reason: 'NodeLost', firstTimestamp, lastTimestamp,
      involvedObject: { kind: 'Node', name }, message: `It was lost with ${lost}: it stopped renewing its lease` });
    const at = (time) => Date.parse(`2026-01-01T00:${time}Z`);
    const events = [event('n1', '3 pods', '2026-01-01T00:00:00Z', '2026-01-01T00:20:02Z'), event('n2', 'its pods', '2026-01-01T00:10:00Z'),
      { reason: 'Started', message: 'with 3 pods' }, event('n3', '1 pod', 'never')];
    assert.deepEqual(newest(fromEvents(events)).map(({ machine, lost, when }) => [machine, lost, when]),
      [['n1', 3, at('20:02')], ['n2', null, at('10:00')], ['n1', 3, at('00:00')]]);

    const failure = (machine, when, more) => ({ machine, how: 'kill', lost: 3, when, noticed: 500, replaced: 600, ready: 900, gaveUp: false,
      all: 9, failed: 1, ...more });
    const measured = failure('n1', at('20:00'));
    Object.assign(globalThis, { localStorage: storage, sessionStorage: storage, fetch: async (path) => new Response(JSON.stringify(
      path.includes('/events') ? { items: events } : { metadata: { uid: 'this' } })) });
    storeFailures('this', [{ ...measured, wanted: new Map() }, failure('n9', at('30:00'), { noticed: null })]);
    storeFailures('', [measured]);
    const found = (await loadFailures()).failures;
    assert.deepEqual(found[0], measured);
    assert.deepEqual(found.slice(1).map(({ machine, when }) => [machine, when]), [['n1', at('00:00')], ['n2', at('10:00')]]);
    assert.deepEqual(others([measured], [failure('n1', at('20:20'))]), [measured], 'it died once more');

    // Another page measures another failure; then there are too many, of too many clusters.
    storeFailures('this', [failure('n2', at('40:00'))]);
    assert.deepEqual((await loadFailures()).failures.slice(0, 2).map(({ machine }) => machine), ['n2', 'n1']);
    for (let count = 0; count < 30; count += 1) {
      storeFailures('this', [failure('n2', at('40:00') + count * 60_000)]);
      storeFailures(`other-${count}`, [measured]);
    }
    const all = JSON.parse(kept.get('phalanx-deaths'));
    assert.deepEqual([all.length, all.at(-2)[0], all.at(-2)[1].length], [8, 'this', 20]);
    for (const strange of ['no JSON', '{}', '[["this", [null, {"machine": 7, "when": "x"}, {"machine": {}, "when": 1, "lost": "<b>"}]]]']) {
      kept.set('phalanx-deaths', strange);
      assert.ok((await loadFailures()).failures.every(({ machine, lost }) => typeof machine === 'string' && (lost === null || lost >= 0)), strange);
    }
  },

  'a click holds only until a status that was requested after it'() {
    const watch = new Stopwatch();
    const liveness = new Liveness(watch);
    const run = watch.died('n2', 'kill', 100);
    liveness.doubt('n2', 150);

    liveness.status(statusWith(), 140, 160);
    assert.equal(liveness.state('n2'), 'lost');
    liveness.status(statusWith({ running: false }), 200, 210);
    assert.equal(liveness.state('n2'), 'lost', 'its lease has outlived it');
    liveness.status(statusWith(), 300, 310);
    assert.deepEqual([liveness.state('n2'), run.noticed, run.ready], ['ready', null, 210]);
  },

  'whatever happened before, a healthy status leaves no machine down and no stopwatch running'() {
    const reports = [{ state: 'Lost' }, { state: 'Stopped' }, { running: false }, { cutOff: true }, {}];
    const events = [
      ...reports.map((fields) => (liveness, at) => liveness.status(statusWith(fields), at, at)),
      ...[true, false].map((isReady) => (liveness, at) => liveness.listed('n2', isReady, at)),
      (liveness, at) => liveness.status({ ...statusWith(), servers: { spare: -1 } }, at, at),
      (liveness, at) => liveness.watch.died('n2', 'kill', at),
      (liveness) => liveness.unanswered('no response'),
    ];
    const stories = (length) => (length === 0 ? [[]] : stories(length - 1).flatMap((story) => events.map((_, next) => [...story, next])));

    for (const story of stories(4)) {
      const liveness = new Liveness(new Stopwatch());
      story.forEach((event, at) => events[event](liveness, at));
      liveness.status(statusWith(), 10, 10);
      assert.deepEqual([liveness.state('n2'), liveness.watch.open()], ['ready', []], story.join());
    }
  },

  'the Node object decides about a machine that cannot be queried'() {
    const liveness = new Liveness(new Stopwatch());
    liveness.listed('n2', false, 0);
    liveness.status({ leader: null, nodes: [{ name: 'n2', state: 'Unknown', hidden: true }] }, 1, 1);
    liveness.listed('n2', true, 2);
    assert.equal(liveness.state('n2'), 'ready');
  },

  'a replaced pod on a silent machine is neither counted nor awaited'() {
    const watch = new Stopwatch();
    const podOn = (node) => ({ uid: node, node, state: 'ready', owner: { kind: 'ReplicaSet', uid: 'rs' } });
    watch.desired.set('rs', 2);
    watch.reset([podOn('n1'), podOn('n2')], 0);

    for (const [silent, next] of [['n1', 'n3'], ['n2', 'n4']]) {
      watch.died(silent, 'unplug', 1);
      assert.deepEqual(watch.counts(), { ready: 1, all: 2 });
      watch.pod(podOn(next));
      watch.check(2);
      assert.deepEqual([watch.counts(), watch.open()], [{ ready: 2, all: 2 }, []]);
    }
  },

  'the totals of the demo become even bars, however late they are read'() {
    const visits = new Visits();
    for (const [at, late, failed] of [[0, 400, 0], [500, 0, 0], [500, 600, 0], [1_500, 200, 3], [2_500, 450, 3]]) {
      visits.add({ sent: at / 10, failed }, 90_000 + at, at + late);
    }
    assert.deepEqual(barsOf(visits, 3_000), [{ at: 0, all: 100, failed: 0 }, { at: 1_000, all: 100, failed: 3 }]);
    assert.deepEqual(visits.between(1_000, Infinity), { all: 150, failed: 3 });

    visits.add({ sent: 0, failed: 0 }, 93_000, 3_000);
    assert.deepEqual(visits.between(0, Infinity), { all: 0, failed: 0 }, 'a reset makes no count negative');
  },

  'the labels of marks never overlap, and old marks are dropped'() {
    const marks = [99_000, 98_000, 97_000, 70_000, 1_000].map((at) => ({ at, label: 'n1 killed' }));
    assert.deepEqual(placeMarks(marks, 100_000, 600).map(({ lane }) => lane), [0, 1, -1, 0]);
  },

  'the probe offers no placeholder port'() {
    const spec = { ports: [{ port: 1 }, { port: 80 }, { port: 53, protocol: 'UDP' }] };
    assert.deepEqual(portsOf({ metadata: { annotations: { 'phalanx.dev/all-ports': 'true' } }, spec }), [{ port: 80 }]);
    assert.equal(portsOf({ metadata: {}, spec }).length, 2);
  },

  'pods are counted incrementally'() {
    const watch = new Stopwatch();
    let seed = 7;
    const any = (of) => of[(seed = (seed * 48_271) % 2_147_483_647) % of.length];
    const numbers = Array.from({ length: 40 }, (_, at) => at);
    for (let at = 0; at < 2_000; at += 1) {
      const state = any(['ready', 'waiting', 'failed', 'ending', 'done']);
      watch.pod({ uid: any(numbers), node: any(['', 'n1', 'n2', 'n3']), state, owner: any([null, { kind: 'X', uid: 'x' }]) }, any(numbers) === 0);
      if (at === 1_000) watch.dead.add('n2');
    }
    const wanted = [...watch.pods.values()].filter(({ state }) => state !== 'ending' && state !== 'done');
    const alive = wanted.filter(({ node }) => node && !watch.dead.has(node));
    assert.deepEqual([watch.tally.all, watch.tally.alive('all', watch.dead), watch.tally.alive('ready', watch.dead)],
      [wanted.length, alive.length, alive.filter(({ state }) => state === 'ready').length]);
    assert.equal(watch.owned.get('x').all, wanted.filter(({ owner }) => owner).length);
  },

  'a link is up when both of its machines report it'() {
    const machine = (name, rttMs, lives = true) => ({ name, lives, links: rttMs && { rttMs } });
    const links = between([machine('a', { b: 0.4, c: 30 }), machine('b', { a: 0.5 }), machine('c', { a: 29 }), machine('d', null, false)]);
    assert.deepEqual(links.map(([a, b, state]) => `${a}${b} ${state}`), ['01 up', '02 slow', '03 gone', '12 down', '13 gone', '23 gone']);
    assert.equal(summarizeLinks(links), '1 of 3 links down');
    assert.equal(summarizeLinks(links.slice(0, 1)), '1 link, 0.5 ms');
  },

  'pods are labeled with their workload'() {
    const pod = (kind, name) => displayName({ name: 'web-1', owner: kind && { kind, name } });
    assert.equal(pod('ReplicaSet', 'web-front-5bd94647b6'), 'web-front');
    assert.equal(pod('ReplicaSet', 'web-backend'), 'web-backend');
    assert.equal(pod('StatefulSet', 'db'), 'db');
    assert.deepEqual([pod('Node', 'n1'), pod(null)], ['web-1', 'web-1']);
  },

  'cells that show a problem are highlighted'() {
    assert.equal(markOf('Status', 'CrashLoopBackOff'), 'trouble');
    assert.equal(markOf('Status', 'Running'), '');
    assert.deepEqual([markOf('Ready', '1/2', 'Running'), markOf('Ready', '2/2'), markOf('Ready', '0/1', 'Completed')], ['behind', '', '']);
    assert.equal(markOf('Type', 'Warning'), 'trouble');
  },

  'durations are parsed'() {
    assert.deepEqual(['108s', '6m59s', '2d3h', '1y'].map(secondsOf), [108, 419, 183_600, 31_536_000]);
    assert.ok(['', '<unknown>', '5', 'web'].every((text) => Number.isNaN(secondsOf(text))));
  },

  'a resumed log shows each line once, also among equal timestamps'() {
    assert.deepEqual(resumed(['1.5 a', '2 b'], ['1.5 a', '2.000 b', '2 b', '2.000000001 c']), ['a', 'b', 'b', 'c']);
    assert.deepEqual(resumed(['2 c'], ['1 a', '2 b', '2 c', '2 d']), ['c', 'd'], 'the tail began among equal timestamps');
    assert.deepEqual(resumed(['2.2 a', '2.1 b'], ['2.2 a', '2.1 b', '2.0 c']), ['a', 'b', 'c'], 'the times are out of order');
    assert.deepEqual(resumed(['1 a', '2 b'], ['1 a'], ['1 a', '2 b', '3 c']), ['a', 'b', 'c'], 'the second stream broke too');
  },

  'a log has a gap if its last line does not come again'() {
    assert.deepEqual(resumed(['1 a'], ['5 b'], ['5 b', '6 c']), ['a', 'gap', 'b', 'c']);
    assert.deepEqual(resumed(['1 haconnection lost'], ['1 half', '2 b']), ['haconnection lost', 'gap', 'half', 'b']);
    assert.equal(lineOf('connection lost'), null);
  },
};

for (const [name, test] of Object.entries(tests)) {
  try {
    await test();
  } catch (error) {
    console.error(`${name}\n${error.stack}`);
    process.exitCode = 1;
  }
}
console.log(`${Object.keys(tests).length} tests`);

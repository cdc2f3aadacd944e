// Measures the wall's frame rate with more machines and pods than a test machine can run. The mock responses are
// serialized as a server would send them, so that parsing is measured too. No request leaves the page.

/** Returns a report for a cluster in which `changes` pods change each second. Each measurement lasts `seconds`. */
async function smoothness(machines, pods, changes, seconds) {
  const [streams, encoder] = [new Map(), new TextEncoder()];
  const columns = (...names) => names.map((name) => ({ name, type: 'string', format: '', description: '', priority: 0 }));
  const [NODE_COLUMNS, POD_COLUMNS] = [columns('Name', 'Status', 'Roles', 'Age', 'Version'),
    columns('Name', 'Ready', 'Status', 'Restarts', 'Age', 'IP', 'Node', 'Nominated Node', 'Readiness Gates')];
  const table = (rows, columnDefinitions, more) => ({ kind: 'Table', apiVersion: 'meta.k8s.io/v1', metadata: { resourceVersion: '1', ...more },
    columnDefinitions, rows });
  const row = (name, cells, more) => ({ cells: [name, ...cells], object: { kind: 'PartialObjectMetadata', apiVersion: 'meta.k8s.io/v1',
    metadata: { name, uid: `5f0c9f0e-${name}`, creationTimestamp: '2026-01-01T00:00:00Z', ...more } } });
  const all = Array.from({ length: pods }, (_, at) => ({ at, machine: at % machines, isReady: true, life: 0 }));
  const rowOf = ({ at, machine, isReady, life }) => {
    const owner = `web-${at % 500}-5bd94647b6`;
    return row(`${owner}-${at}-${life}`, [isReady ? '1/1' : '0/1', 'Running', 0, '5m', '10.0.0.1', `m${machine}`, '<none>', '<none>'],
      { namespace: 'default', ownerReferences: [{ apiVersion: 'apps/v1', kind: 'ReplicaSet', name: owner, uid: owner, controller: true }] });
  };
  const names = Array.from({ length: machines }, (_, at) => `m${at}`);

  function answer(path, parameters) {
    if (path === '/readyz') return 'ok';
    if (path === '/api/v1/nodes') return table(names.map((name) => row(name, ['Ready', '<none>', '5m', 'v1'])), NODE_COLUMNS);
    if (path === '/api/v1/pods') {
      const from = Number(parameters.get('continue'));
      const to = from + Number(parameters.get('limit'));
      return table(all.slice(from, to).map(rowOf), POD_COLUMNS, to < pods ? { continue: String(to) } : {});
    }
    if (path !== '/phalanx/v1/status') return null;
    const links = { up: machines - 1, down: 0, downTo: [], slowest: { node: 'm1', rttMs: 0.4 }, rttMs: null };
    const leaseAgeMs = () => Math.floor(100 * Math.random());
    return { leader: 'm0', nodes: names.map((name) => ({ name, state: 'Ready', leaseAgeMs: leaseAgeMs(), answers: true, links })) };
  }
  window.fetch = async (path) => {
    const { pathname, searchParams } = new URL(path, location.href);
    const given = answer(pathname, searchParams);
    return new Response(JSON.stringify(given ?? {}), { status: given ? 200 : 404 });
  };
  window.WebSocket = class extends EventTarget {
    constructor(url) {
      super();
      streams.set(new URL(url).pathname, this);
      setTimeout(() => this.emit('open'));
    }

    emit(name, data) {
      const event = new MessageEvent(name, { data });
      this[`on${name}`]?.(event);
      this.dispatchEvent(event);
    }

    close() {
      setTimeout(() => this.emit('close'));
    }
  };

  const emit = (type, pod) =>
    streams.get('/api/v1/pods').emit('message', encoder.encode(`${JSON.stringify({ type, object: table([rowOf(pod)]) })}\n`).buffer);
  let [sent, next] = [0, 0];
  function change() {
    // Pick a pod far from the last one. Skip the first machine, which `delays` uses to time the drawing of a change.
    do next = (next + 7_919) % pods; while (all[next].machine === 0);
    const pod = all[next];
    sent += 1;
    if (sent % 5 > 0) {
      pod.isReady = !pod.isReady;
      emit('MODIFIED', pod);
      return;
    }
    emit('DELETED', pod);
    pod.life += 1;
    pod.machine = 1 + (pod.machine % (machines - 1));
    emit('ADDED', pod);
  }

  const frame = () => new Promise(requestAnimationFrame);
  const pause = (ms) => new Promise((done) => setTimeout(done, ms));

  /** Measures the frame rate until `end`, scrolling by `scrolls` pixels in each frame. */
  async function frames(end, scrolls) {
    const gaps = [];
    for (let last = await frame(); last < end;) {
      scrollBy(0, scrolls);
      const now = await frame();
      gaps.push(now - last);
      last = now;
    }
    const sum = gaps.reduce((sum, gap) => sum + gap, 0);
    return `${Math.round((1_000 * gaps.length) / sum)} frames a second, the longest ${Math.round(Math.max(...gaps))} ms`;
  }

  /** How long it takes until a change is on the screen, in ms; the shortest first. */
  async function delays(end) {
    const facts = machine('m0').querySelector('.facts');
    const [[pod], own] = [all, all.filter((pod) => pod.machine === 0).length];
    const found = [];
    while (performance.now() < end) {
      pod.isReady = !pod.isReady;
      const words = `${pod.isReady ? own : own - 1} of ${own} pods Ready`;
      const begun = performance.now();
      const shown = new Promise((done) => {
        const observer = new MutationObserver(() => {
          if (!facts.textContent.startsWith(words)) return;
          observer.disconnect();
          done();
        });
        observer.observe(facts, { subtree: true, childList: true, characterData: true });
      });
      emit('MODIFIED', pod);
      await shown;
      // The browser lays out and paints before it does anything else.
      await pause(0);
      found.push(performance.now() - begun);
      await pause(97);
    }
    return found.sort((a, b) => a - b).map(Math.round);
  }

  const begun = performance.now();
  location.hash = '#/wall';
  dispatchEvent(new Event('hashchange'));
  await until('all machines', () => document.querySelectorAll('.machine').length === machines);
  await frame();
  await pause(0);
  const first = Math.round(performance.now() - begun);
  await until('all pods', () => document.querySelector('.stats strong').textContent === `${pods}/${pods}`);
  await frame();
  await pause(0);
  const drawn = Math.round(performance.now() - begun);
  while (!streams.has('/api/v1/pods')) await pause(10);
  document.querySelector('.machines').scrollIntoView();
  const from = performance.now();
  const timer = setInterval(() => {
    while (sent < ((performance.now() - from) * changes) / 1_000) change();
  }, 10);
  await pause(1_000);
  const end = performance.now() + 1_000 * seconds;
  const [still, times] = await Promise.all([frames(end, 0), delays(end)]);
  const scrolled = await frames(performance.now() + 1_000 * seconds, 20);
  clearInterval(timer);
  return [`${machines} machines and ${pods} pods, of which ${changes} change a second`,
    `opened: the machines are there after ${first} ms, all pods after ${drawn} ms`,
    `standing still: ${still}; a change is drawn after ${times[times.length >> 1]} ms, at most ${times.at(-1)} ms`,
    `scrolled by 20 pixels a frame: ${scrolled}`].join('\n');
}

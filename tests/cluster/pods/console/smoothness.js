// How smoothly the wall moves with more machines and pods than a computer for tests can run. The page is given answers as a server writes them, so
// that reading them counts, too; nobody else is asked.

/** Says it for so many machines and pods, of which `changes` change a second, measured for so many seconds. */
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
      setTimeout(() => this.tell('open'));
    }

    tell(name, data) {
      const event = new MessageEvent(name, { data });
      this[`on${name}`]?.(event);
      this.dispatchEvent(event);
    }

    close() {
      setTimeout(() => this.tell('close'));
    }
  };

  const tell = (type, pod) =>
    streams.get('/api/v1/pods').tell('message', encoder.encode(`${JSON.stringify({ type, object: table([rowOf(pod)]) })}\n`).buffer);
  let [told, next] = [0, 0];
  function change() {
    // Far from the last one. Those of the first machine are left alone: its words tell when a change is drawn.
    do next = (next + 7_919) % pods; while (all[next].machine === 0);
    const pod = all[next];
    told += 1;
    if (told % 5 > 0) {
      pod.isReady = !pod.isReady;
      tell('MODIFIED', pod);
      return;
    }
    tell('DELETED', pod);
    pod.life += 1;
    pod.machine = 1 + (pod.machine % (machines - 1));
    tell('ADDED', pod);
  }

  const frame = () => new Promise(requestAnimationFrame);
  const pause = (ms) => new Promise((done) => setTimeout(done, ms));

  /** What is drawn until then, while each frame scrolls by so many pixels. */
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
      const said = new Promise((done) => {
        const observer = new MutationObserver(() => {
          if (!facts.textContent.startsWith(words)) return;
          observer.disconnect();
          done();
        });
        observer.observe(facts, { subtree: true, childList: true, characterData: true });
      });
      tell('MODIFIED', pod);
      await said;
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
  await until('all pods', () => document.querySelector('.figures strong').textContent === `${pods}/${pods}`);
  await frame();
  await pause(0);
  const drawn = Math.round(performance.now() - begun);
  while (!streams.has('/api/v1/pods')) await pause(10);
  document.querySelector('.machines').scrollIntoView();
  const from = performance.now();
  const timer = setInterval(() => {
    while (told < ((performance.now() - from) * changes) / 1_000) change();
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

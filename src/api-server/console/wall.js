// The wall: a panel for each machine, a cell for each pod, and a stopwatch that runs from a failure until all pods are
// Ready again.

import { get, isForbidden, namespace, NODE, pageOf, pathOf, POD, post } from "./api.js";
import { armSwitch, isArmed } from "./armed.js";
import { columnAt, displayName, podOf, rowOf } from "./cells.js";
import { PodGrid, RenderMode } from "./pod_grid.js";
import { CAUSES, failures } from "./failures.js";
import { act, askToConfirm, duration, fill, h, notify, refill, text } from "./dom.js";
import { Frames } from "./frames.js";
import { follow, poll } from "./live.js";
import { Liveness } from "./liveness.js";
import { between, summarizeLinks, mesh } from "./mesh.js";
import { Rows } from "./rows.js";
import { noteOf, report } from "./slot.js";
import { isWanted, Stopwatch } from "./stopwatch.js";
import { traffic } from "./traffic.js";

/** How often the machines' leases are polled. */
const STATUS_MS = 500;
/** The polling interval when a server collects the status: a base, plus an amount for each machine. */
const GATHERED_MS = 1_500;
const GATHERED_MS_EACH = 10;
/** From this number of machines, panels are small. */
const MANY = 48;
/** Up to this number of pods, each cell is an element. Above it, and on small panels, cells are drawn as pictures. */
const ELEMENTS_MAX = 600;
/** Up to this number of pods, cells are labeled, unless a single workload has them all. */
const NAMED_MAX = 150;
/** The maximum number of unscheduled pods listed by name. */
const QUEUED_NAMED_MAX = 50;
/** The maximum number of cells animated at once. */
const FLYING_MAX = 100;
const FLIGHT_MS = 450;
/** The minimum interval between updates of the summary numbers. Each update lays out the whole page. */
const SUMMARY_MS = 100;
const FAULTS = {
  kill: ['Kill', 'Kills the node and its containers'],
  unplug: ['Unplug', 'Silences it as a power failure does, without telling the cluster'],
  stop: ['Stop', 'Shuts the machine down gracefully'],
  partition: ['Partition', 'Disconnects it from all other machines'],
  delay: ['Slow down', 'Delays its outgoing traffic by 100 ms'],
  heal: ['Heal', 'Removes the partition and the delay'],
  start: ['Start', ''],
  crash: ['Kill a container', 'Simulates a crash in one of its pods'],
};
const NO_RESPONSE = 'no response';
const REPLICA_SET = { group: 'apps', version: 'v1', plural: 'replicasets', namespaced: true };
const STATES = { ready: 'Ready', waiting: 'starting', ending: 'terminating', failed: 'failing', done: 'done' };

/** The index that a key moves to in a grid `columns()` wide, or null if it does not move. */
export function neighbour(key, at, length, columns) {
  const to = {
    ArrowLeft: () => at - 1, ArrowRight: () => at + 1, ArrowUp: () => at - columns(), ArrowDown: () => at + columns(), Home: () => 0,
    End: () => length - 1,
  }[key]?.();
  return at >= 0 && to >= 0 && to < length && to !== at ? to : null;
}

/** A warning about a machine, the same as in `phalanx status`. */
function warningOf(node) {
  if (node.cutOff) return 'partitioned';
  if (node.fenced && node.state === 'Ready') return 'lease expired';
  if (node.readOnly) return 'read-only';
  if (node.stale) return 'stale';
  return node.answers === false ? 'not responding' : '';
}

/** @type {(element: HTMLElement, isDenied: boolean, value: string) => void} Shows a figure, unless its source may not be read. */
function figure(element, isDenied, value) {
  element.classList.toggle('forbidden', isDenied);
  text(element, isDenied ? 'Not permitted' : value);
}

/** Summarizes a machine's links to the others. */
export function linksOf(links) {
  if (!links || links.up + links.down === 0) return '';
  const count = `${links.up} of ${links.up + links.down} links`;
  const more = links.down > 1 ? ` and ${links.down - 1} more` : '';
  if (links.down > 0) return `${count}, none to ${links.downTo[0]}${more}`;
  return links.slowest ? `${count}, ${links.slowest.rttMs} ms` : count;
}

export async function wall(place, signal) {
  const watch = new Stopwatch();
  const liveness = new Liveness(watch);
  const machines = new Map();
  /** The panels, sorted by name. */
  const order = [];
  const names = new Intl.Collator('en', { numeric: true });
  /** Each pod's cell, by UID: {pod, panel}, plus the fields that `PodGrid` adds. */
  const cells = new Map();
  /** Unscheduled pods, by UID: {pod, link}. */
  const queued = new Map();
  /** Pods whose containers the user killed, by UID: the time, and the restart count before. */
  const hit = new Map();
  let faults = [];
  let leader = '';
  let hasListed = false;
  let arePodsListed = false;
  /** The last failure of each source: undefined before its first response, and null while it is current. */
  const errors = { pods: undefined, nodes: undefined, status: undefined };
  /** Whether the user may read no machine's state. The machines are then known only from their pods. */
  const isBlind = () => isForbidden(errors.nodes) && errors.status !== null;
  const hasPods = () => arePodsListed && !isForbidden(errors.pods);
  const note = noteOf();

  const stats = Object.fromEntries(['ready', 'machines', 'leader'].map((name) => [name, h('strong', null, '–')]));
  stats.links = h('span');
  stats.pods = h('span', null, 'pods Ready');
  const board = h('div', { class: 'machines', role: 'list', 'aria-label': 'Machines' });
  const arm = armSwitch(paintArmed);
  const aim = h('span', { class: 'hint', hidden: true }, 'Click a pod to kill its containers.');
  const advice = h('p', { class: 'trouble advice', role: 'status', hidden: true });
  const links = mesh();
  const requests = traffic(watch, signal);
  const failureView = failures(watch, requests, signal);
  const queue = { count: h('span', { class: 'count' }), names: h('p', { class: 'names' }), rest: h('span', { class: 'hint' }) };
  queue.element = h('section', { class: 'card queue', hidden: true }, h('h2', null, 'Waiting for a node ', queue.count), queue.names);
  const killLeader = act('Kill the leader', () => injectFault(leader, 'kill'), { class: 'danger', hidden: true });
  const ring = h('div', { class: 'ring', hidden: true }, links.element, stats.links);
  const samples = Object.keys(STATES).map((state) => h('i', { class: 'cell', 'data-state': state }));
  fill(place,
    h('h1', { class: 'unseen' }, 'The wall'),
    h('section', { class: 'stats', 'aria-label': 'The cluster' },
      h('div', null, stats.ready, stats.pods),
      h('div', null, stats.machines, h('span', null, 'machines up')),
      h('div', null, stats.leader, h('span', null, 'leader')),
      ring,
      failureView.stopwatch),
    requests.element,
    // Nothing in this row may wrap when its text grows, or a click could hit the wrong control.
    h('div', { class: 'row' }, arm, killLeader, requests.selector, aim),
    board,
    // Placed below the machines, so that showing or hiding them does not move the controls.
    h('div', { class: 'notes' }, advice, queue.element, note),
    h('p', { class: 'legend', 'aria-hidden': 'true' },
      Object.values(STATES).map((title, at) => [samples[at], title])),
    failureView.list);

  // ---- drawing ----

  let mode = new RenderMode(false, false, samples);
  let nextSummary = 0;
  // Incoming changes only update the model. The DOM is updated once a frame.
  const frames = new Frames(signal, {
    isSeen: (panel) => panel.row?.isNear,
    draw(panel) {
      panel.grid.draw(mode, panel.row?.isNear);
      paintMachine(panel);
    },
    end() {
      if (performance.now() < nextSummary) frames.soon();
      else paintSummary();
      failureView.paint();
      fly();
    },
  });
  const rows = new Rows(board, (panels) => frames.soon(...panels));
  /** False if machines were added or removed since the rows were laid out. */
  let isLaidOut = true;
  let width = board.clientWidth;
  const resizeObserver = new ResizeObserver(([{ contentRect }]) => {
    if (contentRect.width === width) return;
    width = contentRect.width;
    isLaidOut = false;
    arrange();
    redraw();
  });
  resizeObserver.observe(board);
  addEventListener('colours', redraw, { signal });
  signal.addEventListener('abort', () => {
    rows.end();
    resizeObserver.disconnect();
  });

  function redraw() {
    mode = new RenderMode(mode.isDense, mode.isSmall, samples);
    frames.soon(...order);
  }

  function paintArmed() {
    arm.hidden = faults.length === 0;
    const armed = isArmed() && !arm.hidden;
    board.classList.toggle('armed', armed);
    killLeader.hidden = !armed;
    aim.hidden = !armed || !faults.includes('crash');
  }

  /** Chooses the rendering mode for the current number of machines and pods. */
  function arrange() {
    const isMany = machines.size >= MANY;
    // Hysteresis: do not switch back to elements when only a few pods go away.
    const isDense = isMany || cells.size > (mode.isDense ? ELEMENTS_MAX / 2 : ELEMENTS_MAX);
    board.classList.toggle('many', isMany);
    board.classList.toggle('dense', isDense);
    const labels = !isDense && cells.size <= NAMED_MAX ? [...cells.values()].map(({ pod }) => displayName(pod)) : [];
    board.classList.toggle('named', labels.length === 1 || new Set(labels).size > 1);
    if (!isLaidOut || isMany !== mode.isSmall) rows.lay(order, isMany, width);
    isLaidOut = true;
    if (isMany === mode.isSmall && isDense === mode.isDense) return;
    mode = new RenderMode(isDense, isMany, samples);
    frames.soon(...order);
  }

  // ---- machines ----

  function machine(name) {
    if (machines.has(name)) return machines.get(name);
    const panel = { name, wasDead: false, row: null };
    panel.badge = h('span', { class: 'badge', hidden: true }, 'leader');
    panel.facts = h('p', { class: 'facts' });
    panel.cells = h('div', { class: 'cells', 'aria-hidden': 'true' });
    panel.grid = new PodGrid(panel.cells);
    panel.buttons = h('div', { class: 'faults' });
    panel.link = h('a', { href: pageOf(NODE, '', name) }, name);
    panel.element = h('div', { class: 'machine', role: 'listitem', 'data-state': 'unknown' },
      h('h2', null, panel.link, ' ', panel.badge), panel.facts, panel.cells, panel.buttons);
    machines.set(name, panel);
    let [from, to] = [0, order.length];
    while (from < to) {
      const middle = (from + to) >> 1;
      if (names.compare(order[middle].name, name) < 0) from = middle + 1;
      else to = middle;
    }
    order.splice(from, 0, panel);
    isLaidOut = false;
    frames.soon(panel);
    return panel;
  }

  function paintMachine(panel) {
    const isDead = watch.dead.has(panel.name);
    if (panel.wasDead && !isDead) {
      failureView.announce(`${panel.name} is up again.`);
      requests.mark(`${panel.name} up`);
    }
    panel.wasDead = isDead;

    const shown = isBlind() ? 'unread' : liveness.state(panel.name);
    if (panel.element.dataset.state !== shown) panel.element.dataset.state = shown;
    const isReady = shown === 'ready';
    const run = shown === 'lost' && watch.undetected(panel.name);
    const parts = [];
    if (run) parts.push(`${CAUSES[run.how]}, not detected yet`);
    else if (shown === 'unread') parts.push('state: not permitted');
    else if (shown === 'unknown' && liveness.stale) parts.push(liveness.stale);
    else parts.push(isReady ? Number.isFinite(panel.lease) && `lease ${panel.lease} ms` : shown, panel.note);
    if (panel.delayMs) parts.push(`delayed by ${panel.delayMs} ms`);

    const { all = 0, ready } = watch.tally.on.get(panel.name) ?? {};
    const lost = `${all} ${all === 1 ? 'pod' : 'pods'} ${shown === 'unknown' ? 'last seen here' : 'unreachable'}`;
    const none = namespace() ? `no pods in ${namespace()}` : 'no pods';
    const counted = all === 0 ? none : isReady || shown === 'unread' ? `${ready} of ${all} pods Ready` : lost;
    const pods = hasPods() ? counted : `pods${isForbidden(errors.pods) ? ': not permitted' : ' unknown'}`;
    // A machine that returns stays empty, which looks like a failed recovery.
    panel.cells.classList.toggle('vacant', isReady && !namespace() && cells.size > 0 && !mode.isDense);
    const state = parts.filter(Boolean).join(' · ');
    // Small panels show links only if some are down. Large panels always do, so that their height is stable.
    const links = machines.size < MANY || panel.links?.down > 0 ? linksOf(panel.links) : '';
    text(panel.facts, [...(isReady ? [pods, state] : [state, pods]), links].filter(Boolean).join('\n'));
    if (panel.badge.hidden !== (panel.name !== leader)) panel.badge.hidden = !panel.badge.hidden;
  }

  function paintButtons(panel) {
    // Faults cannot be injected into a machine that joined from another host.
    const known = panel.isElsewhere ? [] : faults;
    const wanted = Object.keys(FAULTS).filter((fault) => known.includes(fault) && (fault === 'start') === (panel.runs === false));
    if (panel.offered === wanted.join()) return;
    panel.offered = wanted.join();
    const isHeld = panel.buttons.contains(document.activeElement);
    fill(panel.buttons, wanted.map((fault) => {
      const [title, how] = FAULTS[fault];
      const isOfPod = fault === 'crash';
      return act(title, () => (isOfPod ? crash(anyOf(panel)) : injectFault(panel.name, fault)), {
        title: how, class: fault === 'kill' && 'danger', 'aria-label': `${title} ${isOfPod ? 'on ' : ''}${panel.name}`,
      });
    }));
    // Keep the focus, so that a keyboard user who killed the machine can start it again.
    if (isHeld) panel.buttons.firstElementChild?.focus();
  }

  async function injectFault(name, fault) {
    if (!name) throw new Error('there is no leader at the moment');
    if (fault === 'stop' && !await askToConfirm(`Stop ${name} and everything that runs on it?`, 'Stop it')) return null;
    // If the machine was already dead, `run` is null and an error below does not revive it.
    const run = fault in CAUSES && watch.died(name, fault, performance.now());
    if (run) liveness.doubt(name, Infinity);
    const paint = () => {
      if (machines.has(name)) frames.soon(machines.get(name));
      nextSummary = 0;
      frames.now();
    };
    paint();
    try {
      const { done } = await post(`/console/machines/${encodeURIComponent(name)}/${fault}`);
      return done;
    } catch (error) {
      if (run) watch.spared(name);
      throw error;
    } finally {
      if (run) liveness.doubt(name, performance.now());
      paint();
    }
  }

  /** A random Ready pod on the machine. */
  function anyOf(panel) {
    const ready = panel.grid.all.filter(({ pod }) => pod.state === 'ready');
    return ready[Math.floor(Math.random() * ready.length)]?.pod;
  }

  /** Kills a pod's containers. `recovered` then reports how soon the pod is Ready again. */
  async function crash(pod) {
    if (!pod) throw new Error('this machine has no Ready pod');
    hit.set(pod.uid, { at: performance.now(), restarts: pod.restarts });
    try {
      const { done } = await post(`/console/pods/${encodeURIComponent(pod.namespace)}/${encodeURIComponent(pod.name)}/crash`);
      // The pod may have recovered before the response arrives.
      return hit.has(pod.uid) ? done : null;
    } catch (error) {
      hit.delete(pod.uid);
      throw error;
    }
  }

  function recovered(pod) {
    const before = hit.get(pod.uid);
    if (!before || pod.state !== 'ready' || pod.restarts <= before.restarts) return;
    hit.delete(pod.uid);
    notify(`${pod.name} was Ready again ${duration(performance.now() - before.at)} after its container was killed.`);
  }

  /** The status comes from `phalanx console` for local machines, else from a server that collects it. */
  let source = '/console/machines';
  let next = 0;
  async function pollStatus() {
    const askedAt = performance.now();
    if (askedAt < next) return;
    let status;
    try {
      status = await get(source, { signal });
    } catch (error) {
      if (error.code === 404 && source === '/console/machines') source = '/phalanx/v1/status';
      // Stop polling if the user lacks permission, or if the cluster is not Phalanx.
      else if (error.code === 403 || error.code === 404) next = Infinity;
      liveness.unanswered(error.code === 403 || error.code === 404 ? '' : NO_RESPONSE);
      leader = '';
      errors.status = error;
      figure(stats.leader, isForbidden(error), '–');
      frames.soon(...order);
      throw error;
    }
    // The server queries every machine for this, so poll less often.
    if (source !== '/console/machines') next = performance.now() + GATHERED_MS + machines.size * GATHERED_MS_EACH;
    liveness.status(status, askedAt, performance.now());
    faults = status.faults ?? [];
    paintArmed();
    requests.status(status);
    const lines = status.advice ?? [];
    text(advice, lines.join('\n'));
    advice.hidden = lines.length === 0;
    const away = status.elsewhere ?? [];
    // List them here, because without a leader nothing marks them as lost.
    const gone = [...(status.nodes ?? []), ...away].filter(({ name }) => watch.dead.has(name));
    if (gone.length > 0) failureView.hint(`Not up: ${gone.map(({ name }) => name).join(', ')}.`);
    else if (faults.length > 0) failureView.hint(`${failureView.areKnown() ? '' : 'No machine has failed yet. '}Choose “Break things”, and kill a machine.`);
    else failureView.hint('No machine has failed since this page was opened.');
    leader = status.leader ?? '';
    errors.status = null;
    figure(stats.leader, false, leader || 'none');
    for (const node of [...(status.nodes ?? []), ...away]) {
      const panel = machine(node.name);
      panel.isElsewhere = away.includes(node);
      panel.lease = node.state === 'Ready' && !node.fenced ? node.leaseAgeMs : null;
      panel.runs = node.state === 'Stopped' || (source === '/console/machines' && node.pid === null) ? false : undefined;
      panel.note = warningOf(node);
      if (node.delayMs && panel.delayMs === 0) requests.mark(`${node.name} slowed`);
      [panel.delayMs, panel.links] = [node.delayMs, node.links];
      paintButtons(panel);
      frames.soon(panel);
    }
    arrange();
    paintLinks();
    // Requests can fail some time after they were sent, so refresh the counts.
    failureView.paintList();
  }

  // ---- pods ----

  /** New cells to animate in the next frame. */
  let flying = [];

  function put(pod, gone, flies) {
    const old = cells.get(pod.uid);
    const panel = gone || !pod.node ? null : machine(pod.node);
    if (old && old.panel === panel) {
      if (old.pod.state !== pod.state) frames.soon(panel);
      if (pod.restarts > old.pod.restarts && !watch.dead.has(pod.node)) requests.mark('container restarted');
      panel.grid.change(old, pod);
    } else {
      if (old) {
        cells.delete(pod.uid);
        old.panel.grid.remove(old);
        frames.soon(old.panel);
      }
      if (panel) {
        const cell = { pod, panel };
        cells.set(pod.uid, cell);
        panel.grid.add(cell);
        frames.soon(panel);
        if (flies && !mode.isDense && flying.length < FLYING_MAX) flying.push(cell);
      }
    }
    if (gone || pod.node || !isWanted(pod)) queued.delete(pod.uid);
    else if (!queued.has(pod.uid)) queued.set(pod.uid, { pod, link: null });
    if (gone) hit.delete(pod.uid);
    else if (hit.size > 0) recovered(pod);
  }

  /** Animates replacement pods from the failed machine to their new one. */
  function fly() {
    const come = flying;
    flying = [];
    const runs = come.length > 0 ? watch.open() : [];
    if (runs.length === 0 || mode.isDense || matchMedia('(prefers-reduced-motion: reduce)').matches) return;
    // Read all positions before animating, to avoid one layout for each cell.
    const flights = come.map(({ pod, element }) => {
      const from = machines.get(runs.find((run) => run.wanted.has(pod.owner?.uid))?.machine);
      return from && element?.animate && [element, from.cells.getBoundingClientRect(), element.getBoundingClientRect()];
    });
    for (const [element, a, b] of flights.filter(Boolean)) {
      element.animate([{ transform: `translate(${a.x - b.x}px, ${a.y - b.y}px) scale(1.6)` }, { transform: 'none' }],
        { duration: FLIGHT_MS, easing: 'ease-out' });
    }
  }

  function changedPods(_, pods, changes) {
    loadRest();
    arePodsListed = true;
    const now = performance.now();
    if (changes === null) {
      watch.reset(pods.values(), now);
      for (const [uid, { pod }] of [...cells, ...queued]) if (!pods.has(uid)) put(pod, true, false);
      for (const pod of pods.values()) put(pod, false, false);
    } else {
      for (const { row: pod, gone } of changes) {
        put(pod, gone, true);
        watch.pod(pod, gone, now);
      }
      watch.check(now);
    }
    arrange();
    frames.soon();
  }

  function changedNodes(columns, rows, changes) {
    loadRest();
    const status = columnAt(columns, 'Status');
    const seen = changes ?? [...rows.values()].map((row) => ({ row, gone: false }));
    for (const { row, gone } of seen) {
      if (gone) {
        const panel = machines.get(row.name);
        if (!panel) continue;
        order.splice(order.indexOf(panel), 1);
        machines.delete(row.name);
        liveness.known.delete(row.name);
        isLaidOut = false;
        continue;
      }
      frames.soon(machine(row.name));
      liveness.listed(row.name, /^Ready\b/.test(String(row.cells[status])), performance.now());
    }
    arrange();
    frames.soon();
  }

  /** Runs after the first list. Without a quorum, reads hang, and would leave the status none of the browser's connections. */
  function loadRest() {
    if (hasListed) return;
    hasListed = true;
    failureView.load();
    // For a user who may not list these, replaced pods count until they are deleted.
    follow(pathOf(REPLICA_SET, namespace()), { signal, changed: changedReplicaSets });
  }

  function changedReplicaSets(columns, rows, changes) {
    const desired = columnAt(columns, 'Desired');
    if (desired < 0) return;

    if (changes === null) watch.desired.clear();
    for (const { row, gone } of changes ?? [...rows.values()].map((row) => ({ row }))) {
      if (gone) watch.desired.delete(row.uid);
      else watch.desired.set(row.uid, Number(row.cells[desired]));
    }
    frames.soon();
  }

  // ---- summary ----

  function paintSummary() {
    nextSummary = performance.now() + SUMMARY_MS;
    const { ready, all } = watch.counts();
    const counted = liveness.stale ? `?/${all || '?'}` : `${ready}/${all}`;
    figure(stats.ready, isForbidden(errors.pods), hasPods() || liveness.stale ? counted : '–');
    stats.pods.classList.toggle('stale', Boolean(liveness.stale));
    text(stats.pods, liveness.stale ? `pods: ${liveness.stale}` : 'pods Ready');
    const missing = `${all - ready} ${all - ready === 1 ? 'pod is' : 'pods are'} not Ready.`;
    failureView.outcome(liveness.stale ? '' : ready < all ? missing : 'All pods are Ready again.');
    stats.ready.classList.toggle('long', watch.tally.all >= 1_000);
    const up = `${liveness.stale === NO_RESPONSE ? '?' : order.filter(isUp).length}/${order.length}`;
    figure(stats.machines, isBlind(), liveness.known.size > 0 || errors.nodes === null ? up : '–');
    failureView.deny(isBlind() ? errors.nodes : isForbidden(errors.pods) && errors.pods);
    // A second note would cover the advice.
    report(note, liveness.stale ? null : [errors.pods, errors.nodes].find((error) => error && !isForbidden(error)));
    stats.machines.classList.toggle('long', order.length >= 1_000);
    paintQueue();
  }

  /** Draws the list of unscheduled pods. */
  function paintQueue() {
    if (queued.size === 0 && queue.element.hidden) return;
    const all = [...queued.values()];
    queue.element.hidden = all.length === 0;
    text(queue.count, `${all.length} ${all.length === 1 ? 'pod' : 'pods'}`);
    const named = all.slice(0, QUEUED_NAMED_MAX);
    for (const one of named) one.link ??= h('a', { class: 'pair', href: pageOf(POD, one.pod.namespace, one.pod.name) }, one.pod.name);
    text(queue.rest, all.length > named.length ? `and ${all.length - named.length} more` : '');
    refill(queue.names, [...named.map(({ link }) => link), queue.rest]);
  }

  const isUp = (panel) => liveness.isUp(panel.name);

  function paintLinks() {
    ring.hidden = order.length < 2 || order.length >= MANY || !order.some((panel) => panel.links?.rttMs);
    if (ring.hidden) return;
    const all = order.map((panel) => ({ name: panel.name, lives: isUp(panel), links: panel.links }));
    const known = between(all);
    links.paint(all, known, leader);
    text(stats.links, summarizeLinks(known));
  }

  // Arrow keys move between machines, because tabbing through a thousand is impractical.
  board.addEventListener('keydown', (event) => {
    // Leave combinations with modifier keys to the browser.
    if (event.altKey || event.ctrlKey || event.metaKey || event.shiftKey) return;
    const at = order.findIndex((panel) => panel.element.contains(event.target));
    const next = neighbour(event.key, at, order.length, () =>
      (mode.isSmall ? rows.columns : getComputedStyle(board).gridTemplateColumns.split(' ').length));
    if (next === null) return;
    event.preventDefault();
    order[next].link.focus();
  });
  const podAt = ({ target, offsetX, offsetY }) => (target.cell ?? target.grid?.cellAt(offsetX, offsetY))?.pod;
  board.addEventListener('pointermove', (event) => {
    const [{ target }, pod] = [event, podAt(event)];
    // Small panels truncate long text, so show it in a tooltip.
    if (!pod && !target.grid && !target.matches('.many .facts, .many h2 a')) return;
    const title = pod ? `${pod.namespace}/${pod.name}` : target.textContent;
    if (target.title !== title) target.title = title;
  });
  board.addEventListener('click', (event) => {
    const pod = podAt(event);
    if (!pod) return;
    if (!isArmed() || !faults.includes('crash')) {
      location.hash = pageOf(POD, pod.namespace, pod.name);
      return;
    }
    crash(pod).then((done) => done && notify(done), (error) => notify(error.message, true));
  });

  const failed = (source) => (error) => {
    errors[source] = error;
    if (source === 'pods' && isForbidden(error) && cells.size > 0) changedPods([], new Map(), null);
    frames.soon(...order);
  };
  poll(STATUS_MS, signal, pollStatus);
  await Promise.all([
    follow(pathOf(NODE), { signal, changed: changedNodes, failed: failed('nodes') }),
    follow(pathOf(POD, namespace()), { signal, of: (columns, row) => podOf(columns, rowOf(columns, row)), changed: changedPods, failed: failed('pods') }),
  ]);
}

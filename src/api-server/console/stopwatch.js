// The wall's stopwatch: starts when a machine fails, and stops when as many pods are Ready on the other machines as
// before. Pure: the caller supplies the time.

/** The number of runs kept. */
const KEPT = 20;
/** The stopwatch gives up after this time: the cluster lacks capacity, or a workload was changed. */
const GIVE_UP_MS = 300_000;
/** Pods and nodes are watched separately, so a machine's failure may be seen up to this long after its pods vanish. */
const SEEN_LATE_MS = 3_000;
/** Owners whose pods are not replaced on another machine. */
const BOUND = ['DaemonSet', 'Node', 'Job'];

/** Whether the pod is expected to run. */
export const isWanted = ({ state }) => state !== 'done' && state !== 'ending';

/** Counts the wanted pods for each machine, so that a check does not take longer with more pods. */
export class Tally {
  constructor() {
    this.all = 0;
    this.ready = 0;
    /** The same counts for each machine. The key '' holds unscheduled pods. */
    this.on = new Map();
  }

  /** `by` is 1 to add the pod and -1 to remove it. */
  add(pod, by) {
    if (!isWanted(pod)) return;
    let there = this.on.get(pod.node);
    if (!there) this.on.set(pod.node, there = { all: 0, ready: 0 });
    const ready = pod.state === 'ready' ? by : 0;
    this.all += by;
    this.ready += ready;
    there.all += by;
    there.ready += ready;
    if (there.all === 0) this.on.delete(pod.node);
  }

  /** The count on live machines. `what` is `all` or `ready`. */
  alive(what, dead) {
    let count = this[what];
    for (const machine of ['', ...dead]) count -= this.on.get(machine)?.[what] ?? 0;
    return count;
  }
}

export class Stopwatch {
  constructor() {
    this.pods = new Map();
    this.tally = new Tally();
    /** The tally of each owner's pods, by the owner's UID. */
    this.owned = new Map();
    /** The number of pods that each ReplicaSet should have, by its UID. */
    this.desired = new Map();
    this.dead = new Set();
    /** For each machine, the pods that vanished without terminating first: {at, lost, wanted}, as in a run. */
    this.falls = new Map();
    /** Newest first: {machine, how, at, lost, wanted, noticed, replaced, ready, gaveUp, isBack}. Times are in ms since `at`. */
    this.runs = [];
  }

  /** Records a pod's current state. Call `check` after each batch of changes. */
  pod(pod, gone = false, at = 0) {
    const old = this.pods.get(pod.uid);
    if (old && gone) this.vanishes(old, at);
    if (old) this.count(old, -1);
    if (gone) {
      this.pods.delete(pod.uid);
      return;
    }
    this.pods.set(pod.uid, pod);
    this.count(pod, 1);
  }

  count(pod, by) {
    this.tally.add(pod, by);
    if (!pod.owner) return;
    let own = this.owned.get(pod.owner.uid);
    if (!own) this.owned.set(pod.owner.uid, own = new Tally());
    own.add(pod, by);
    if (own.all === 0) this.owned.delete(pod.owner.uid);
  }

  /** Records a vanished pod. The cluster may delete a failed machine's pods before it marks the machine as lost. */
  vanishes(pod, at) {
    if (!pod.node || !isWanted(pod) || this.dead.has(pod.node)) return;
    let fall = this.falls.get(pod.node);
    if (!fall || at - fall.at > SEEN_LATE_MS) {
      fall = { at, lost: 0, wanted: new Map() };
      this.falls.set(pod.node, fall);
    }
    this.lose(pod, fall);
  }

  /** Counts a pod as lost, and records its owner's counts from before the failure. */
  lose(pod, failure) {
    failure.lost += 1;
    if (!pod.owner || BOUND.includes(pod.owner.kind) || failure.wanted.has(pod.owner.uid)) return;
    const { all, ready } = this.owned.get(pod.owner.uid);
    failure.wanted.set(pod.owner.uid, { all, ready });
  }

  /** Replaces all pods after a full list. */
  reset(pods, at) {
    this.pods.clear();
    this.owned.clear();
    this.tally = new Tally();
    for (const pod of pods) this.pod(pod);
    this.check(at);
  }

  /** Starts a run, because the user killed a machine or its failure was observed. */
  died(machine, how, at) {
    if (this.dead.has(machine)) return null;
    this.dead.add(machine);
    const fall = this.falls.get(machine);
    this.falls.delete(machine);
    const failure = fall && how === 'lost' && at - fall.at <= SEEN_LATE_MS ? fall : { at, lost: 0, wanted: new Map() };
    for (const pod of this.pods.values()) if (pod.node === machine && isWanted(pod)) this.lose(pod, failure);
    const run = { machine, how, ...failure, noticed: null, replaced: null, ready: null, gaveUp: false, isBack: false };
    this.runs.unshift(run);
    this.runs.length = Math.min(this.runs.length, KEPT);
    return run;
  }

  /** Records whether the cluster considers a machine alive. */
  machine(name, lives, at) {
    const run = this.undetected(name);
    if (!lives) {
      const seen = run ?? this.died(name, 'lost', at);
      if (seen && seen.noticed === null) seen.noticed = at - seen.at;
    } else if (!run) {
      // While a failure is still undetected, the cluster's "alive" is stale and is ignored.
      this.dead.delete(name);
    }
    this.check(at);
  }

  /** @type {(name: string, at: number) => void} Records that a machine is up, even if its failure was never detected. */
  returned(name, at) {
    if (!this.dead.delete(name)) return;
    for (const run of this.runs) run.isBack ||= run.machine === name;
    this.check(at);
  }

  /** @type {(name: string) => object | undefined} The run of a machine that is down without the cluster knowing. */
  undetected(name) {
    return this.runs.find((run) => run.machine === name && run.noticed === null && !run.isBack);
  }

  /** @type {() => {ready: number, all: number}} A silent machine keeps its pods, which do not count once they are replaced. */
  counts() {
    let all = this.tally.all;
    for (const [owner, own] of this.dead.size > 0 ? this.owned : []) {
      const surplus = own.all - (this.desired.get(owner) ?? Infinity);
      if (surplus <= 0) continue;
      const unreachable = [...this.dead].reduce((sum, machine) => sum + (own.on.get(machine)?.all ?? 0), 0);
      all -= Math.min(surplus, unreachable);
    }
    return { ready: this.tally.alive('ready', this.dead), all };
  }

  /** Cancels the run of a machine that was not killed after all. */
  spared(name) {
    this.dead.delete(name);
    const cancelled = this.undetected(name);
    this.runs = this.runs.filter((run) => run !== cancelled);
  }

  /** The unfinished runs. */
  open() {
    return this.runs.filter((run) => run.ready === null && !run.gaveUp);
  }

  check(at) {
    for (const run of this.open()) {
      const whole = (what) => [...run.wanted].every(([owner, wanted]) =>
        (this.owned.get(owner)?.alive(what, this.dead) ?? 0) >= Math.min(wanted[what], this.desired.get(owner) ?? Infinity));
      // With no pods to replace, the run lasts until the failure is detected.
      if (run.noticed === null && !run.isBack && run.wanted.size === 0) continue;
      if (run.replaced === null && whole('all')) run.replaced = at - run.at;
      if (run.replaced !== null && whole('ready')) {
        run.ready = at - run.at;
        if (!run.isBack) run.noticed ??= run.replaced;
      }
      if (run.ready === null && at - run.at > GIVE_UP_MS) run.gaveUp = true;
    }
  }
}

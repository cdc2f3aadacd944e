// Decides which machines are up, and starts and ends their failures in the stopwatch. Pure: the caller supplies the time.
//
// The cluster's status has the last word. A click, or a change of a Node object, shows a failure sooner, but holds only
// until a status arrives that was requested after it.

/**
 * @typedef {object} Report A machine's row in the cluster's status.
 * @property {string} name
 * @property {string} state
 * @property {?boolean} [running]
 * @property {?boolean} [answers]
 * @property {?boolean} [cutOff]
 * @property {boolean} [hidden]
 *
 * @typedef {{leader?: ?string, nodes?: Report[], elsewhere?: Report[], servers?: ?{spare?: number, led?: boolean}}} Status
 * @typedef {{report?: Report, isListedReady?: boolean, doubtedAt: number}} Known
 */

export class Liveness {
  /** @param {import('./stopwatch.js').Stopwatch} watch */
  constructor(watch) {
    this.watch = watch;
    /** @type {Map<string, Known>} */
    this.known = new Map();
    /** Why the pods and Node objects may be out of date. Empty while they are current. */
    this.stale = '';
  }

  /** @type {(status: Status, askedAt: number, at: number) => void} */
  status(status, askedAt, at) {
    this.stale = lacksQuorum(status) ? 'no quorum' : '';

    for (const report of [...(status.nodes ?? []), ...(status.elsewhere ?? [])]) {
      const { name, state } = report;
      const known = this.of(name);
      if (report.hidden || askedAt <= known.doubtedAt) continue;

      const isFirst = !known.report;
      known.report = report;
      // A lease outlives its machine, and a new leader grants one to every machine.
      const isDown = state === 'Lost' || state === 'Stopped' || report.running === false || report.cutOff;
      if (!isDown) {
        if (state === 'Ready' && report.answers !== false && !this.stale) this.watch.returned(name, at);
      } else if (isFirst) {
        // Do not time a failure that happened before this page was opened.
        this.watch.dead.add(name);
      } else {
        this.watch.died(name, report.cutOff ? 'partition' : 'lost', at);
        if (state === 'Lost' || state === 'Suspect') this.watch.machine(name, false, at);
      }
    }
  }

  /** @type {(why: string) => void} Records that there is no status, so that only the Node objects count. */
  unanswered(why) {
    this.stale = why;
    for (const known of this.known.values()) known.report = undefined;
  }

  /** @type {(name: string, isReady: boolean, at: number) => void} Records the state of a Node object. */
  listed(name, isReady, at) {
    const known = this.of(name);
    const was = known.isListedReady;
    known.isListedReady = isReady;
    if (isReady === was) return;

    if (isReady) {
      if (!known.report) this.watch.machine(name, true, at);
      return;
    }
    known.doubtedAt = Math.max(known.doubtedAt, at);
    if (was) this.watch.machine(name, false, at);
    else this.watch.dead.add(name);
  }

  /** @type {(name: string, until: number) => void} Ignores each status of the machine that is requested until then. */
  doubt(name, until) {
    this.of(name).doubtedAt = until;
  }

  /** @type {(name: string) => 'ready' | 'lost' | 'stopped' | 'unknown'} */
  state(name) {
    const { report, isListedReady } = this.known.get(name) ?? {};
    if (report?.state === 'Stopped') return 'stopped';
    if (this.stale && this.isUp(name)) return 'unknown';
    if (this.watch.dead.has(name)) return 'lost';
    return !this.stale && (isListedReady || report?.state === 'Ready') ? 'ready' : 'unknown';
  }

  /** @type {(name: string) => boolean} Without a quorum nobody has a lease, so a machine that responds is up. */
  isUp(name) {
    const report = this.known.get(name)?.report;
    return this.stale ? report?.answers === true && !report.cutOff : this.state(name) === 'ready';
  }

  /** @type {(name: string) => Known} */
  of(name) {
    if (!this.known.has(name)) this.known.set(name, { doubtedAt: -Infinity });
    return this.known.get(name);
  }
}

/** @type {(status: Status) => boolean} Whether the cluster cannot record what happens to its pods and nodes. */
function lacksQuorum({ leader, nodes = [], servers }) {
  if (servers) return servers.spare < 0 || servers.led === false;
  // Another user's nodes cannot be queried, so their silence means nothing.
  return !leader && !nodes.some((node) => node.hidden);
}

// The requests of `phalanx demo` over time, from the totals that it publishes twice a second. Pure.

/** The number of samples kept: an hour's worth. */
const KEPT = 7_200;

export class Visits {
  constructor() {
    /** @type {{at: number, sent: number, failed: number}[]} Oldest first, by the demo's clock. */
    this.samples = [];
    /** The page's clock minus the demo's. The sample that arrived fastest gives the best estimate. */
    this.offset = Infinity;
  }

  /** @type {(totals: {sent: number, failed: number}, at: number, now: number) => void} `at` is by the demo's clock. */
  add({ sent, failed }, at, now) {
    const last = this.samples.at(-1);
    if (at === last?.at) return;
    // The totals or the clock were set back.
    if (last && (at < last.at || sent < last.sent || failed < last.failed)) {
      this.samples = [];
      this.offset = Infinity;
    }

    this.offset = Math.min(this.offset, now - at);
    this.samples.push({ at, sent, failed });
    if (this.samples.length > KEPT) this.samples.shift();
  }

  /** @type {() => [number, number]} The interval that the samples cover. There must be one. */
  span() {
    return [this.samples[0].at + this.offset, this.samples.at(-1).at + this.offset];
  }

  /** @type {(from: number, to: number) => {all: number, failed: number}} The requests sent, and the failures reported. */
  between(from, to) {
    const before = this.totals(from - this.offset);
    const after = this.totals(to - this.offset);
    return { all: after.sent - before.sent, failed: after.failed - before.failed };
  }

  /** @type {(at: number) => {sent: number, failed: number}} The demo sends evenly, so `sent` is interpolated. */
  totals(at) {
    const index = this.samples.findLastIndex((sample) => sample.at <= at);
    const before = this.samples[index];
    const after = this.samples[index + 1];
    if (!before || !after) return before ?? after ?? { sent: 0, failed: 0 };

    const share = (at - before.at) / (after.at - before.at);
    return { sent: before.sent + share * (after.sent - before.sent), failed: before.failed };
  }
}

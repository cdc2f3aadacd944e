// Joins the streams of one log, so that each line appears once. Pure.
//
// A stream resumes a little before the last line shown, and everything up to that line is skipped. If that line does
// not come again, then the log was rotated or the container restarted, and lines may be missing.

/** @typedef {{stamp: string, time: bigint, words: string}} Line `time` is in ns since 1970. */

const STAMPED = /^((\d{4}-\d\d-\d\dT[\d:]{8})(?:\.(\d{1,9}))?(Z|[+-]\d\d:\d\d)) (.*)$/s;
/** The lines of standard output and standard error can be slightly out of order. */
const OVERLAP_MS = 1_000;

/** @type {(text: string) => Line | null} Null for text without a timestamp, which is an error of the server. */
export function lineOf(text) {
  const [, stamp, seconds, fraction = '', zone, words] = STAMPED.exec(text) ?? [];
  return stamp ? { stamp, words, time: BigInt(Date.parse(seconds + zone)) * 1_000_000n + BigInt(fraction.padEnd(9, '0')) } : null;
}

export class LogCursor {
  /** @type {Line[]} The last lines shown, which all have the same time. */
  #last = [];
  #newest = 0n;
  /** @type {Line[] | null} While a stream repeats itself: its lines of that same time. */
  #repeated = null;

  /** @type {() => string | null} Begins a stream, and returns its `sinceTime` if it is not the first. */
  resume() {
    if (this.#last.length === 0) return null;
    this.#repeated = [];
    return new Date(Number(this.#last[0].time / 1_000_000n) - OVERLAP_MS).toISOString();
  }

  /** @type {(lines: Line[]) => {fresh: Line[], isAfterGap: boolean}} */
  take(lines) {
    let fresh = [];
    let isAfterGap = false;
    for (const line of lines) {
      if (!this.#repeated) fresh.push(line);
      else if (line.time > this.#newest) {
        fresh = [...this.#repeated.filter(({ words }) => !this.#last.some((shown) => shown.words === words)), line];
        isAfterGap = true;
        this.#repeated = null;
      } else if (line.time === this.#last[0].time) {
        this.#repeated.push(line);
        // The first stream may have begun in the middle of these lines.
        const from = this.#repeated.length - this.#last.length;
        if (from >= 0 && this.#last.every(({ words }, at) => words === this.#repeated[from + at].words)) this.#repeated = null;
      }
    }

    for (const line of fresh) {
      if (line.time !== this.#last[0]?.time) this.#last = [];
      this.#last.push(line);
      if (line.time > this.#newest) this.#newest = line.time;
    }
    return { fresh, isAfterGap };
  }
}

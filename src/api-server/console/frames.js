// Batches drawing by animation frame. An item is drawn once, however often it changes between two frames.

/** The drawing budget for one frame. A frame lasts 16 ms, and the browser needs the rest for layout and painting. */
const BUDGET_MS = 6;

/**
 * Items for which `isSeen(thing)` is true are drawn first. `draw(thing)` draws one, and `end()` runs at the end of each
 * frame.
 */
export class Frames {
  constructor(signal, { isSeen, draw, end }) {
    Object.assign(this, { signal, isSeen, draw, end, waiting: new Set(), isAsked: false });
  }

  /** Queues items for the next frame, or for a later one if the budget runs out. */
  soon(...things) {
    for (const thing of things) this.waiting.add(thing);
    if (this.isAsked || this.signal.aborted) return;
    this.isAsked = true;
    requestAnimationFrame(() => {
      this.isAsked = false;
      if (!this.signal.aborted) this.now(BUDGET_MS);
    });
  }

  /** Draws the queued items now: all of them, as after a click, or as many as fit in `budget` ms. */
  now(budget = Infinity) {
    const until = performance.now() + budget;
    const seen = [...this.waiting].filter(this.isSeen);
    // Visible items go first, then the others in queue order.
    for (const thing of new Set([...seen, ...this.waiting])) {
      this.waiting.delete(thing);
      this.draw(thing);
      if (performance.now() >= until) break;
    }
    this.end();
    if (this.waiting.size > 0) this.soon();
  }
}

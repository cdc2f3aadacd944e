// Groups the wall's machines into rows when there are many. The browser skips rows far from the viewport and lays out
// each row separately. In a single list of a thousand panels, any change would take longer than a frame.

import { h, refill } from "./dom.js";

/** The minimum width of a small panel including its gap, in `rem`. */
const PANEL_REM = 8.8;

export class Rows {
  /** `board` is the container. `changed(panels)` receives the panels whose `row.isNear` may have changed. */
  constructor(board, changed) {
    Object.assign(this, { board, changed, all: [], columns: 0 });
    // The margin draws rows before they scroll into view.
    this.near = new IntersectionObserver((entries) => {
      for (const { target: { row }, isIntersecting } of entries) {
        row.isNear = isIntersecting;
        changed(row.panels);
      }
    }, { rootMargin: '50%' });
  }

  /**
   * Arranges panels (`{element}`) in rows `width` pixels wide, or in one row if there are few. Reuses the existing
   * rows.
   */
  lay(panels, isMany, width) {
    const letter = () => Number.parseFloat(getComputedStyle(document.documentElement).fontSize) || 16;
    const columns = isMany ? Math.max(1, Math.floor(width / (PANEL_REM * letter()))) : Infinity;
    if (isMany && columns !== this.columns) this.board.style.setProperty('--columns', columns);
    this.columns = columns;
    const held = document.activeElement;
    const wanted = [];
    for (let from = 0; from < panels.length; from += columns) wanted.push(panels.slice(from, from + columns));
    for (const row of this.all.splice(wanted.length)) {
      this.near.unobserve(row.element);
      row.element.remove();
    }
    wanted.forEach((panels, at) => {
      const row = this.all[at] ?? this.begin();
      // With few machines, the row has no box of its own to observe.
      if (row.isMany !== isMany) {
        if (isMany) this.near.observe(row.element);
        else this.near.unobserve(row.element);
        Object.assign(row, { isMany, isNear: !isMany });
      }
      row.panels = panels;
      refill(row.element, panels.map((panel) => panel.element));
      const moved = panels.filter((panel) => panel.row !== row);
      for (const panel of moved) panel.row = row;
      this.changed(moved);
    });
    // Moving an element removes its focus, so restore it.
    if (held !== document.activeElement && this.board.contains(held)) held.focus({ preventScroll: true });
  }

  begin() {
    const row = { element: h('div', { class: 'rank', role: 'none' }), panels: [], isMany: null, isNear: false };
    row.element.row = row;
    this.board.append(row.element);
    this.all.push(row);
    return row;
  }

  end() {
    this.near.disconnect();
  }
}

// Draws one machine's pods on the wall. A few pods are one element each. Many pods are one picture, because 50,000
// elements would be too slow. Only changes are redrawn. Large panels use a canvas. Small panels, which are numerous,
// use SVG.

import { displayName } from "./cells.js";
import { fill, h, svg } from "./dom.js";

/** The number of rows in a picture with few pods. With more pods, the cells shrink. */
const ROWS = 6;
/** The minimum size of a cell including its gap, in device pixels. */
const PITCH_MIN = 2;

/** The cell size, including the gap, at which `count` cells fit. */
export function pitchOf(width, height, count) {
  let pitch = Math.max(PITCH_MIN, Math.floor(height / ROWS));
  while (pitch > PITCH_MIN && Math.floor(width / pitch) * Math.floor(height / pitch) < count) pitch -= 1;
  return pitch;
}

/** The cell size without the gap. */
const sizeIn = (pitch) => pitch - Math.ceil(pitch / 8);

/**
 * The shape of a state, as rectangles `[x, y, width, height]` within a cell. States differ in shape as well as color.
 */
export function shapeOf(state, size) {
  const third = Math.ceil(size / 3);
  const [edge, far, middle] = [Math.ceil(size / 6), size - third, Math.floor((size - third) / 2)];
  const corners = [[0, 0], [far, 0], [0, far], [far, far]].map(([x, y]) => [x, y, third, third]);
  return {
    waiting: [[0, 0, size, edge], [0, size - edge, size, edge], [0, 0, edge, size], [size - edge, 0, edge, size]],
    ending: corners,
    failed: [...corners, [middle, middle, third, third]],
  }[state] ?? [[0, 0, size, size]];
}

/** Maps each state to one SVG path that draws all its cells, in a grid `columns` wide. */
export function pathsOf(states, pitch, columns) {
  const size = sizeIn(pitch);
  const paths = new Map();
  states.forEach((state, at) => {
    const [left, top] = [(at % columns) * pitch, Math.floor(at / columns) * pitch];
    const path = shapeOf(state, size).map(([x, y, across, down]) => `M${left + x} ${top + y}h${across}v${down}h-${across}z`);
    paths.set(state, (paths.get(state) ?? '') + path.join(''));
  });
  return paths;
}

/**
 * The wall's current rendering mode. Any change creates a new instance, which redraws everything.
 * `isDense`: draw pictures instead of elements. `isSmall`: the panels are small, so use SVG instead of canvases.
 * `samples`: one cell element for each state, from which canvases read their colors.
 */
export class RenderMode {
  constructor(isDense, isSmall, samples) {
    Object.assign(this, { isDense, isSmall, samples, size: null, palette: null });
  }

  /**
   * The size of a picture in device pixels. All pictures have the same size, and each measurement forces a layout, so
   * it is cached.
   */
  sizeOf(place) {
    const scale = globalThis.devicePixelRatio ?? 1;
    if (!this.size?.width) this.size = { width: Math.round(place.clientWidth * scale), height: Math.round(place.clientHeight * scale), scale };
    return this.size;
  }

  colours() {
    this.palette ??= Object.fromEntries(this.samples.map((sample) => [sample.dataset.state, getComputedStyle(sample).borderTopColor]));
    return this.palette;
  }
}

export class PodGrid {
  /** `place` is the element to draw into. */
  constructor(place) {
    Object.assign(this, { place, all: [], changed: new Set(), gone: [], mode: null, picture: null, isShown: false, pitch: 0, drawn: 0 });
  }

  /** Adds a cell (`{pod}`), and sets its index and element. */
  add(cell) {
    cell.at = this.all.push(cell) - 1;
    cell.element = null;
    this.changed.add(cell);
  }

  change(cell, pod) {
    if (cell.pod.state !== pod.state) this.changed.add(cell);
    cell.pod = pod;
  }

  /** Moves the last cell into the gap, so that no other cell moves. */
  remove(cell) {
    const last = this.all.pop();
    if (last !== cell) {
      this.all[cell.at] = last;
      last.at = cell.at;
      this.changed.add(last);
    }
    this.changed.delete(cell);
    if (cell.element) this.gone.push(cell.element);
  }

  draw(mode, isSeen) {
    if (mode !== this.mode) this.begin(mode);
    if (!mode.isDense) this.drawElements();
    else if (!isSeen) this.release();
    else if (mode.isSmall) this.drawPaths();
    else this.drawCanvas();
  }

  begin(mode) {
    if (mode.isDense !== this.mode?.isDense || mode.isSmall !== this.mode.isSmall) {
      for (const cell of this.all) cell.element = null;
      Object.assign(this, { gone: [], changed: new Set(this.all), isShown: false });
      this.picture = mode.isDense ? mode.isSmall ? svg('svg') : h('canvas', { width: 0, height: 0 }) : null;
      this.place.grid = mode.isDense ? this : null;
      // An SVG is attached only while it is near the viewport, because even a thousand empty ones are slow.
      fill(this.place, mode.isSmall ? null : this.picture);
    }
    this.mode = mode;
    this.pitch = 0;
  }

  drawElements() {
    for (const element of this.gone) element.remove();
    this.gone = [];
    for (const cell of this.changed) {
      if (!cell.element) {
        cell.element = h('i', { class: 'cell', 'data-name': displayName(cell.pod) });
        cell.element.cell = cell;
        this.place.append(cell.element);
      }
      if (cell.element.dataset.state !== cell.pod.state) cell.element.dataset.state = cell.pod.state;
    }
    this.changed.clear();
  }

  drawCanvas() {
    const { width, height } = this.mode.sizeOf(this.place);
    const pitch = pitchOf(width, height, this.all.length);
    if (pitch !== this.pitch || width !== this.picture.width) {
      // Setting the size also clears the canvas.
      Object.assign(this.picture, { width, height });
      Object.assign(this, { pitch, drawn: 0, changed: new Set(this.all), isShown: true });
    }
    // Prevents GPU acceleration, which would make each canvas a separate layer.
    const context = this.picture.getContext('2d', { willReadFrequently: true });
    const colours = this.mode.colours();
    const columns = Math.max(1, Math.floor(width / pitch));
    const placeOf = (at) => [(at % columns) * pitch, Math.floor(at / columns) * pitch];
    for (let at = this.all.length; at < this.drawn; at += 1) context.clearRect(...placeOf(at), pitch, pitch);
    const size = sizeIn(pitch);
    for (const { at, pod: { state } } of this.changed) {
      const [left, top] = placeOf(at);
      if (at < this.drawn) context.clearRect(left, top, pitch, pitch);
      context.fillStyle = colours[state];
      for (const [x, y, across, down] of shapeOf(state, size)) context.fillRect(left + x, top + y, across, down);
    }
    this.drawn = this.all.length;
    this.changed.clear();
  }

  /**
   * Draws one path for each state. Paths are painted with the page, whereas each canvas is a layer that slows down
   * scrolling.
   */
  drawPaths() {
    if (this.pitch > 0 && this.changed.size === 0 && this.drawn === this.all.length) return;
    const { width, height, scale } = this.mode.sizeOf(this.place);
    if (this.pitch === 0) {
      const size = { width: width / scale, height: height / scale, viewBox: `0 0 ${width} ${height}` };
      for (const [name, value] of Object.entries(size)) this.picture.setAttribute(name, value);
      this.place.append(this.picture);
    }
    const pitch = pitchOf(width, height, this.all.length);
    const paths = pathsOf(this.all.map(({ pod }) => pod.state), pitch, Math.max(1, Math.floor(width / pitch)));
    // Updating a path is cheaper than creating one.
    for (const path of Array.from(this.picture.children)) {
      const { state } = path.dataset;
      if (paths.has(state)) path.setAttribute('d', paths.get(state));
      else path.remove();
      paths.delete(state);
    }
    this.picture.append(...[...paths].map(([state, d]) => svg('path', { 'data-state': state, d })));
    Object.assign(this, { pitch, drawn: this.all.length, isShown: true });
    this.changed.clear();
  }

  /** Frees the picture's memory while it is off screen. It is redrawn later. */
  release() {
    if (this.isShown && this.mode.isSmall) {
      fill(this.picture);
      fill(this.place);
    } else if (this.isShown) Object.assign(this.picture, { width: 0, height: 0 });
    Object.assign(this, { isShown: false, pitch: 0 });
    this.changed.clear();
  }

  /** The cell at a point, given in CSS pixels. */
  cellAt(x, y) {
    if (this.pitch === 0) return undefined;
    const { width, scale } = this.mode.sizeOf(this.place);
    const columns = Math.max(1, Math.floor(width / this.pitch));
    const column = Math.floor((x * scale) / this.pitch);
    return column < columns ? this.all[Math.floor((y * scale) / this.pitch) * columns + column] : undefined;
  }
}

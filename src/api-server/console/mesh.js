// Draws the links between machines: the machines in a ring, with a line for each pair.

import { fill, svg } from "./dom.js";

/** The picture's size and the ring's radii, in SVG units. */
const [WIDTH, HEIGHT, ACROSS, UP] = [240, 150, 84, 52];
/** The round-trip time at which a link counts as slow. */
const SLOW_MS = 20;
/** Machines are labeled only up to this count. */
const NAMED_MAX = 12;

/**
 * Returns `[a, b, state, ms]` for each pair of machines, where `a` and `b` are indexes and `ms` is the round-trip time.
 * Each machine is `{name, lives, links}`, with `links` as that machine reports them.
 */
export function between(machines) {
  const found = [];
  machines.forEach((one, a) => {
    for (let b = a + 1; b < machines.length; b += 1) {
      const other = machines[b];
      const reported = [[one, other], [other, one]].filter(([from]) => from.links?.rttMs).map(([from, to]) => from.links.rttMs[to.name]);
      if (reported.length === 0 && one.lives && other.lives) continue;
      const ms = Math.max(0, ...reported.filter(Number.isFinite));
      const state = !one.lives || !other.lives ? 'gone' : reported.includes(undefined) ? 'down' : ms >= SLOW_MS ? 'slow' : 'up';
      found.push([a, b, state, ms]);
    }
  });
  return found;
}

/** Summarizes the links as text. */
export function summarizeLinks(links) {
  const live = links.filter(([, , state]) => state !== 'gone');
  const down = live.filter(([, , state]) => state === 'down').length;
  if (down > 0) return `${down} of ${live.length} links down`;
  const slowest = Math.max(0, ...live.map(([, , , ms]) => ms));
  return live.length === 1 ? `1 link, ${slowest} ms` : `${live.length} links, up to ${slowest} ms`;
}

/** Returns the SVG `element`, and `paint(machines, links, leader)`, which redraws it if anything changed. */
export function mesh() {
  const element = svg('svg', { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, class: 'mesh', 'aria-hidden': 'true' });
  let painted = '';
  return {
    element,
    paint(machines, links, leader) {
      const now = [leader, ...machines.map(({ name, lives }) => `${name} ${lives}`), ...links.map(([a, b, state]) => [a, b, state])].join();
      if (now === painted) return;
      painted = now;
      const places = machines.map((_, at) => {
        const angle = (2 * Math.PI * at) / machines.length - Math.PI / 2;
        return { x: WIDTH / 2 + ACROSS * Math.cos(angle), y: HEIGHT / 2 + UP * Math.sin(angle) };
      });
      // Draw unhealthy links on top.
      const drawn = [...links].sort(([, , one], [, , other]) => (one === 'up' ? 0 : 1) - (other === 'up' ? 0 : 1));
      fill(element,
        drawn.map(([a, b, state]) => svg('line', { x1: places[a].x, y1: places[a].y, x2: places[b].x, y2: places[b].y, 'data-state': state })),
        machines.map(({ name, lives }, at) => svg('circle', { cx: places[at].x, cy: places[at].y, r: name === leader ? 8 : 5.5,
          'data-state': !lives ? 'gone' : name === leader ? 'leader' : 'up' })),
        machines.length <= NAMED_MAX && machines.map(({ name }, at) => {
          const side = Math.sign(Math.round(places[at].x - WIDTH / 2));
          return svg('text', { x: places[at].x + 12 * side, y: places[at].y + (side === 0 ? (places[at].y < HEIGHT / 2 ? -10 : 17) : 4),
            'text-anchor': ['end', 'middle', 'start'][side + 1] }, name);
        }));
    },
  };
}

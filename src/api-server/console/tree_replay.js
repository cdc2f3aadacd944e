// Replays the decisions of one node's supervisors slowly enough to follow. Pure: the caller passes in the time.
//
// Its only input is what the node reports. It must never learn of a click.

import { duration } from "./dom.js";
import { isWithin, nameOf } from "./tree_layout.js";
import { exitOf } from "./tree_table.js";

/**
 * @typedef {import('./tree_layout.js').Actor} Actor
 * @typedef {import('./tree_layout.js').Decision} Decision
 * @typedef {Map<string, Actor>} Actors
 * @typedef {'exited' | 'stopped' | 'gave up' | 'restarted' | 'waiting'} Mark
 * @typedef {{words: string, tone: Mark | '', marks: Map<string, Mark>, actors: Actors}} Frame
 * @typedef {(scene: Scene, live: Actors) => Frame} Step
 * @typedef {Decision & {path: string, times: number, actors: Actors, steps: Step[]}} Scene
 */

export const STEP_MS = 2_000;
/** How many scenes are queued. A further one displaces the oldest that has not begun. */
const SCENES_MAX = 5;
/** Older decisions, such as those made while the tab was hidden, are not replayed. */
const AGE_MS_MAX = 30_000;
const NAMES_MAX = 5;
/** It runs as long as the node's process. */
const FIRST_ROOT = 'infra';

export class Replay {
  /** @type {Actors} The node's latest snapshot. */
  live = new Map();
  /** @type {Scene[]} */
  #scenes = [];
  /** The number of the latest decision. Those of the first snapshot are history. */
  #seen = Infinity;
  /** @type {?number} When the current step was first shown. */
  #since = null;
  /** @type {() => string} The words that stay after the replay. */
  #last = () => '';

  /**
   * Takes a snapshot, and queues the new decisions of the supervisors that are shown.
   * @param {Actor[]} rows
   * @param {(supervisor: string) => boolean} isShown
   */
  update(rows, isShown) {
    const before = this.live;
    this.live = new Map(rows.map((actor) => [actor.path, { ...actor, firstId: before.get(actor.path)?.firstId ?? actor.id }]));

    if (this.live.get(FIRST_ROOT)?.uptime_ms < before.get(FIRST_ROOT)?.uptime_ms) {
      this.#scenes = [];
      this.#seen = 0;
      this.#since = null;
      this.#last = () => "The node's process exited, and was started again with a new tree.";
    }

    const decisions = rows.flatMap((actor) => actor.decisions ?? []).sort((a, b) => a.number - b.number);
    const fresh = decisions.filter(({ number, ago_ms, supervisor }) => number > this.#seen && ago_ms < AGE_MS_MAX && isShown(supervisor));
    this.#seen = decisions.at(-1)?.number ?? 0;
    if (fresh.length === 0) return;

    // By now, a supervisor that gave up is gone or has a successor. Its scenes show it as it was.
    const escalating = this.#scenes.at(-1)?.gave_up ? this.#scenes.at(-1).actors : [];
    const actors = new Map([...escalating, ...before, ...this.live]);
    for (const { supervisor } of fresh.filter((decision) => decision.gave_up)) {
      for (const [path, actor] of before) if (isWithin(path, supervisor)) actors.set(path, actor);

      const spent = actors.get(supervisor);
      if (spent?.budget?.Limited) actors.set(supervisor, { ...spent, budget: { Limited: { ...spent.budget.Limited, left: 0 } } });
    }
    for (const decision of fresh) this.#queue(decision, actors);
  }

  /**
   * Returns what to draw. No step is skipped, however late the call is.
   * @param {number} now
   * @returns {Frame}
   */
  frame(now) {
    if (this.#since !== null && now - this.#since >= STEP_MS) {
      this.#since = null;
      this.#scenes[0].steps.shift();
      if (this.#scenes[0].steps.length === 0) this.#scenes.shift();
    }

    const [scene] = this.#scenes;
    if (!scene) return { words: this.#last(), tone: '', marks: new Map(), actors: this.live };

    this.#since ??= now;
    const [step] = scene.steps;
    this.#last = () => step(scene, this.live).words;
    return step(scene, this.live);
  }

  /** @type {(decision: Decision, actors: Actors) => void} */
  #queue(decision, actors) {
    const path = `${decision.supervisor}/${decision.child}`;
    const previous = this.#scenes.at(-1);
    const isRepeated = previous?.path === path && !previous.gave_up && previous.steps.length > 1;

    if (isRepeated && !decision.gave_up) {
      Object.assign(previous, decision, { actors, times: previous.times + 1 });
      return;
    }
    // The outcome of the earlier restarts is that the supervisor gives up.
    if (isRepeated) previous.steps.pop();

    const steps = decision.gave_up ? [exited, gaveUp] : [exited, decision.siblings.length > 0 && stopped, outcome].filter(Boolean);
    if (this.#scenes.length === SCENES_MAX) this.#scenes.splice(1, 1);
    this.#scenes.push({ ...decision, path, times: 1, actors, steps });
  }
}

/** @type {Step} */
function exited(scene) {
  const { actors, path, supervisor } = scene;
  const words = `${causeOf(scene)} Its supervisor, ${nameOf(supervisor)}, notices.`;
  return { words, tone: 'exited', marks: marksOf(actors, [path], 'stopped').set(path, 'exited'), actors };
}

/** @type {Step} */
function stopped(scene) {
  const { actors, path, siblings, supervisor } = scene;
  const strategy = actors.get(supervisor)?.type_name;
  const which = strategy === 'rest_for_one' ? 'later' : 'other';
  const words = `${nameOf(supervisor)} is ${strategy}, so it also stops its ${which} children: ${listOf(siblings)}.`;
  return { words, tone: 'stopped', marks: marksOf(actors, groupOf(scene), 'stopped').set(path, 'exited'), actors };
}

/** @type {Step} */
function gaveUp({ actors, path, supervisor }) {
  const words = `${nameOf(supervisor)} has no restarts left. It gives up: it stops all its children, and exits.`;
  return { words, tone: 'gave up', marks: marksOf(actors, [supervisor], 'stopped').set(path, 'exited').set(supervisor, 'gave up'), actors };
}

/** @type {Step} A decision is only an intention, so this step reports the live state. */
function outcome(scene, live) {
  const group = groupOf(scene);
  const marks = marksOf(live, group, 'restarted');
  for (const path of marks.keys()) if (live.get(path).state !== 'Running') marks.set(path, 'waiting');

  const late = group.filter((path) => marks.get(path) !== 'restarted');
  const delayMs = live.get(scene.path)?.state.Restarting?.in_ms;
  const supervisor = nameOf(scene.supervisor);
  const names = listOf(['it', ...scene.siblings]);

  let result = `${supervisor} restarted ${names}.`;
  if (delayMs > 0) result = `${supervisor} backs off, and restarts ${names} in ${duration(Math.ceil(delayMs / 1000) * 1000).replace('.00', '')}.`;
  else if (late.length > 0) result = `Not running now: ${listOf(late.map(nameOf))}.`;
  return { words: `${causeOf(scene)} ${result}`, tone: late.length > 0 ? 'waiting' : 'restarted', marks, actors: live };
}

/** @type {(scene: Scene) => string} */
function causeOf({ child, exit, times }) {
  const often = times > 1 ? ` ${times} times` : '';
  if (exit === 'Killed') return `${child} was killed${often}.`;
  if (exit.RestartIntensity) return `The failure of ${exit.RestartIntensity.child} escalated, and ${child} exited${often}.`;
  if (exit.Panic) return `${child} panicked${often} (${exit.Panic.message}).`;
  return `${child} exited${often} (${exit.Error ?? exitOf(exit)}).`;
}

/** @type {(scene: Scene) => string[]} The paths of the children that are restarted together. */
const groupOf = ({ path, siblings, supervisor }) => [path, ...siblings.map((id) => `${supervisor}/${id}`)];

/** @type {(actors: Actors, tops: string[], mark: Mark) => Map<string, Mark>} Marks whole branches. */
function marksOf(actors, tops, mark) {
  return new Map([...actors.keys()].filter((path) => tops.some((top) => isWithin(path, top))).map((path) => [path, mark]));
}

/** @type {(names: string[]) => string} */
function listOf(names) {
  const shown = names.length > NAMES_MAX ? [...names.slice(0, NAMES_MAX - 1), `${names.length - NAMES_MAX + 1} more`] : names;
  return shown.length > 1 ? `${shown.slice(0, -1).join(', ')} and ${shown.at(-1)}` : shown[0];
}

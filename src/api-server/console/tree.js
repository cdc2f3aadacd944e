// The Supervision page, at `#/tree/NODE/PATH`: a drawing of one node's tree, in which actors can be crashed, and below it
// the tables of all nodes.

import { get, isForbidden, post, query } from "./api.js";
import { armSwitch, isArmed } from "./armed.js";
import { act, askToConfirm, fill, h, notify, text } from "./dom.js";
import { poll } from "./live.js";
import { shards } from "./shards.js";
import { noteOf, report } from "./slot.js";
import { drawing } from "./tree_drawing.js";
import { isWithin, layOut, nameOf, parentOf } from "./tree_layout.js";
import { Replay } from "./tree_replay.js";
import { factsOf, tables, treePageOf } from "./tree_table.js";

/** @typedef {import('./tree_layout.js').Box} Box */

const TREE = '/phalanx/v1/tree';
/** How often all trees are read, how often the drawn one is, and how often it is drawn. */
const CLUSTER_MS = 2_000;
const NODE_MS = 400;
const DRAW_MS = 250;
/** After a response, wait this many times its duration. With 1,000 machines the response is very large. */
const CLUSTER_REST = 5;
const NODE_REST = 2;
/** Only the leader has this branch. */
const CONTROL = 'member/leadership/control';
/** The root of an embedding program's actors, which `chaos crash-actor` does not reach. */
const PROGRAM = 'actors';
const FAULT = 'crash-actor';

/** @type {(place: HTMLElement, signal: AbortSignal, node?: string, ...path: string[]) => Promise<void>} */
export async function tree(place, signal, node = '', ...path) {
  const page = new TreePage(signal, node, path.join('/'));
  const note = noteOf();
  fill(place, page.stage, note, shards(signal), page.tables.element);

  poll(CLUSTER_MS, signal, rested(() => page.readCluster(), CLUSTER_REST), (error) => {
    report(note, error?.code === 404 ? null : error);
    page.tables.element.hidden = isForbidden(error);
  });
  poll(NODE_MS, signal, rested(() => page.readNode(), NODE_REST));
  poll(DRAW_MS, signal, () => page.draw());
  await page.readFaults();
}

/** @type {(read: () => Promise<void>, rest: number) => () => Promise<void>} Skips the calls that come too soon after a slow one. */
function rested(read, rest) {
  let next = 0;
  return async () => {
    const begun = performance.now();
    if (begun < next) return;

    await read();
    next = performance.now() + rest * (performance.now() - begun);
  };
}

class TreePage {
  /** @type {import('./tree_layout.js').Machine[]} */
  machines = [];
  /** @type {string[]} The nodes whose actors can be crashed. */
  breakable = [];
  /** @type {Map<string, number>} */
  pages = new Map();
  /** @type {Box[]} */
  boxes = [];
  replay = new Replay();
  /** Why there is no tree to draw. */
  error = '';
  /** Count the requests for the node's tree, so that an overtaken response is ignored. */
  asked = 0;
  answered = 0;

  /**
   * @param {AbortSignal} signal
   * @param {string} node empty for the leader
   * @param {string} path
   */
  constructor(signal, node, path) {
    this.signal = signal;
    this.node = node;
    this.branch = path || CONTROL;
    this.chosen = path;

    this.tables = tables();
    this.drawing = drawing({ press: (box) => this.press(box), toggle: (box) => this.open(box.isOpen ? parentOf(box.key) : box.key) });
    this.arm = armSwitch(() => this.draw());
    this.escalation = act('', () => this.escalate(), { class: 'danger', hidden: true });
    this.story = h('p', { class: 'tree-story', role: 'status' });
    this.facts = h('p', { class: 'tree-facts' });
    this.stage = h('div', { class: 'tree-stage' },
      h('div', { class: 'row' }, h('h1', null, 'Supervision'), this.escalation, this.arm), this.story, this.drawing.element, this.facts);
  }

  async readFaults() {
    // Only the console of a local cluster has this path.
    const status = await get('/console/machines', { signal: this.signal }).catch(() => ({}));
    if (status.faults?.includes(FAULT)) this.breakable = status.nodes.map(({ name }) => name);
    this.arm.hidden = this.breakable.length === 0;
  }

  async readCluster() {
    const { nodes = [] } = await get(TREE, { signal: this.signal }).catch((error) => {
      if (!this.node) this.error = messageOf(error);
      throw error;
    });

    this.tables.update(nodes);
    this.machines = nodes.map(({ node, error, actors }) => ({ name: node, error, isLeader: actors.some(({ path }) => path === CONTROL) }));
    if (!this.node && nodes.length > 0) this.switchTo((this.machines.find(({ isLeader }) => isLeader) ?? this.machines[0]).name);
  }

  async readNode() {
    const { node, signal } = this;
    if (!node) return;

    this.asked += 1;
    const request = this.asked;
    const { error, actors } = await get(TREE + query({ node }), { signal }).then(
      ({ nodes }) => nodes.find((tree) => tree.node === node) ?? { error: 'the cluster has no such node' },
      (failure) => ({ error: messageOf(failure) }));
    if (node !== this.node || request < this.answered) return;

    this.answered = request;
    this.error = error ? `Cannot read the tree of ${node}: ${error}` : '';
    if (error) this.replay = new Replay();
    else this.replay.update(actors, (supervisor) => this.boxes.some((box) => box.isOpen && box.key === supervisor));
    this.draw();
  }

  /** @param {Box} box */
  press(box) {
    if (box.machine) {
      this.switchTo(box.machine.name);
      this.open(this.branch, '');
    } else if (box.more) {
      this.pages.set(box.more.column, box.more.page);
    } else if (this.isTarget(box.key)) {
      this.chosen = box.key;
      this.crash(box.key).catch((error) => notify(error.message, true));
    } else {
      this.open(box.key);
    }
    this.draw();
  }

  /** @param {string} node */
  switchTo(node) {
    Object.assign(this, { node, replay: new Replay(), error: '' });
    this.readNode();
  }

  /** @type {(branch: string, chosen?: string) => void} */
  open(branch, chosen = branch) {
    Object.assign(this, { branch, chosen });
    this.pages.clear();
    history.replaceState(null, '', treePageOf(this.node, branch));
    this.draw();
  }

  /** @param {string} path */
  async crash(path) {
    const { node } = this;
    if (!await mayEnd(node, path)) return;

    const { done } = await kill(node, path);
    await this.readNode();
    // There is no replay of a temporary child's exit.
    if (!this.story.dataset.mark) notify(done);
  }

  /** Crashes the chosen actor until its supervisor is gone, which takes more clicks than a person has time for. */
  async escalate() {
    const { node, chosen } = this;
    const supervisor = this.replay.live.get(parentOf(chosen));
    const { limit, period_ms } = supervisor.budget.Limited;
    if (!await mayEnd(node, supervisor.path)) return null;

    for (let crashes = 0; crashes <= limit; crashes += 1) {
      await kill(node, chosen);
      await this.readNode();

      const { id, state } = this.replay.live.get(supervisor.path) ?? {};
      if (id !== supervisor.id || state !== 'Running' || node !== this.node || !isArmed() || this.signal.aborted) return null;
      if (this.replay.live.get(chosen)?.state.Restarting?.in_ms > 0) return `${nameOf(supervisor.path)} backs off instead of giving up.`;
    }
    return `${nameOf(supervisor.path)} has not given up: the crashes took more than ${period_ms / 1000} s.`;
  }

  draw() {
    const { node, branch, pages, chosen, error } = this;
    const { words, tone, marks, actors } = this.replay.frame(performance.now());
    const isListed = !node || this.machines.some(({ name }) => name === node);
    const machines = isListed ? this.machines : [...this.machines, { name: node, isLeader: false, error }];

    const layout = layOut({ machines, node, actors, branch, pages });
    this.boxes = layout.boxes;
    this.drawing.draw({ layout, marks, chosen, isTarget: (box) => Boolean(box.actor) && this.isTarget(box.key) });

    text(this.story, error || words || this.hint());
    this.story.dataset.mark = error ? 'exited' : tone;

    const { live } = this.replay;
    const missing = chosen && live.size > 0 ? `${node} has no actor at ${chosen}.` : '';
    text(this.facts, live.has(chosen) ? factsOf(live.get(chosen)) : missing);

    this.escalation.hidden = !(live.has(chosen) && this.isTarget(chosen) && live.get(parentOf(chosen))?.budget?.Limited);
    text(this.escalation, `Crash ${nameOf(chosen)} until ${nameOf(parentOf(chosen))} gives up`);
  }

  /** @returns {string} */
  hint() {
    if (this.replay.live.size === 0) return 'Reading the tree…';
    if (this.isTarget('')) return 'Click an actor to crash it. The number beside a box opens its children.';
    return 'The components of each node are actors. When one fails, its supervisor restarts it.';
  }

  /** @type {(path: string) => boolean} Whether a click crashes the actor. */
  isTarget(path) {
    return isArmed() && this.breakable.includes(this.node) && !isWithin(path, PROGRAM);
  }
}

/** @type {(node: string, path: string) => Promise<{done: string}>} */
const kill = (node, path) => post(`/console/machines/${encodeURIComponent(node)}/${FAULT}/${encodeURIComponent(path)}`);

/** @type {(node: string, path: string) => Promise<boolean>} Asks before a root is ended. */
async function mayEnd(node, path) {
  return parentOf(path) !== '' || askToConfirm(`${path} has no supervisor, so the process of ${node} will exit. Continue?`, 'Crash it');
}

/** @type {(error: Error & {code?: number}) => string} */
const messageOf = (error) => ({ 403: 'Not permitted.', 404: 'Only Phalanx clusters have a supervision tree.' }[error.code] ?? error.message);

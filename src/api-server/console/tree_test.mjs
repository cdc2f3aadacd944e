// Tests the layout and the replay of the supervision tree. Run it with `node tree_test.mjs`.

import assert from 'node:assert/strict';
import { HEIGHT, layOut } from './tree_layout.js';
import { Replay, STEP_MS } from './tree_replay.js';

/** @typedef {import('./tree_layout.js').Actor} Actor */

/** @type {(path: string, more?: object) => Actor} */
const actor = (path, more) => ({ path, kind: 'Worker', type_name: 'T', state: 'Running', id: 1, restarts: 0, ...more });

/** @type {(decisions: object[], state?: string | object) => Actor[]} */
const snapshot = (decisions, state = 'Running') => [
  actor('top', { kind: 'Supervisor', decisions: decisions.map((decision, at) => ({ number: at + 1, ...decision })) }),
  actor('top/group', { kind: 'Supervisor', type_name: 'rest_for_one', budget: { Limited: { left: 2, limit: 2, period_ms: 1000 } } }),
  actor('top/group/a', { id: 9 }), actor('top/group/b', { id: 8, state }), actor('top/group/c', { id: 3 }),
];

const CRASH = { ago_ms: 0, supervisor: 'top/group', child: 'b', exit: 'Killed', siblings: ['a'], gave_up: false };

/** @type {(...snapshots: Actor[][]) => import('./tree_replay.js').Frame[]} Also checks that each step is held. */
function play(...snapshots) {
  const replay = new Replay();
  for (const rows of snapshots) replay.update(rows, (supervisor) => supervisor !== 'folded');

  const frames = [];
  for (let now = 0; replay.frame(now).tone; now += 10 * STEP_MS) {
    frames.push(replay.frame(now));
    assert.deepEqual(replay.frame(now + STEP_MS - 1), frames.at(-1));
  }
  return frames;
}

/** @type {(rows: Actor[], branch: string, pages?: Map<string, number>) => import('./tree_layout.js').Box[]} */
function boxesOf(rows, branch, pages = new Map()) {
  return layOut({ machines: [{ name: 'n1' }], node: 'n1', actors: new Map(rows.map((row) => [row.path, row])), branch, pages }).boxes;
}

const tests = {
  'the children of rest_for_one are in start order'() {
    assert.deepEqual(boxesOf(snapshot([]), 'top/group').slice(3).map(({ key }) => key.at(-1)), ['c', 'b', 'a']);
  },

  'a long column fits, begins at the open branch, and its pages reach every child'() {
    const rows = [actor('top'), ...Array.from({ length: 200 }, (_, at) => actor(`top/${at}`, { kind: at % 3 ? 'Worker' : 'Supervisor' }))];
    assert.ok(boxesOf(rows, 'top/77').some(({ key }) => key === 'top/77'));

    const boxes = rows.flatMap((_, page) => boxesOf(rows, 'top/77', new Map([['top', page]])));
    assert.ok(boxes.every(({ y, height }) => y >= 0 && y + height <= HEIGHT + 1e-9));
    assert.equal(new Set(boxes.map((box) => box.actor).filter(Boolean)).size, rows.length);
  },

  'a crash is replayed once, with the siblings that the supervisor named'() {
    const frames = play(snapshot([]), snapshot([CRASH]), snapshot([CRASH]));
    assert.deepEqual(frames.map(({ words }) => words), [
      'b was killed. Its supervisor, group, notices.',
      'group is rest_for_one, so it also stops its later children: a.',
      'b was killed. group restarted it and a.',
    ]);
    assert.deepEqual(Object.fromEntries(frames[1].marks), { 'top/group/b': 'exited', 'top/group/a': 'stopped' });
  },

  'a restart is not claimed before it has happened'() {
    const outcome = (state) => play(snapshot([]), snapshot([CRASH], state)).at(-1).words;
    assert.match(outcome({ Restarting: { in_ms: 9_500 } }), /backs off, and restarts it and a in 10 s/);
    assert.match(outcome('Starting'), /Not running now: b/);
  },

  'an escalation shows the branch that is gone'() {
    const above = { ...CRASH, supervisor: 'top', child: 'group', siblings: [], exit: { RestartIntensity: { child: 'b' } } };
    const frames = play(snapshot([]), snapshot([CRASH, CRASH, { ...CRASH, gave_up: true }, above]).slice(0, 2));
    assert.deepEqual(frames.map(({ tone }) => tone), ['exited', 'stopped', 'exited', 'gave up', 'exited', 'restarted']);
    assert.match(frames[0].words, /killed 2 times/);
    assert.equal(frames[3].marks.get('top/group/c'), 'stopped');
    assert.equal(frames[3].actors.get('top/group').budget.Limited.left, 0);
  },

  'history, folded branches and restarts without a decision are not replayed'() {
    assert.deepEqual(play(snapshot([CRASH])), []);
    assert.deepEqual(play(snapshot([]), snapshot([{ ...CRASH, ago_ms: 60_000 }, { ...CRASH, supervisor: 'folded' }])), []);
    assert.deepEqual(play([actor('top')], [actor('top', { restarts: 1 })]), []);
  },

  'a new process ends the replay of the old one'() {
    const replay = new Replay();
    for (const [uptime_ms, decisions] of [[500, []], [900, [CRASH]], [100, []]]) {
      replay.update([actor('infra', { uptime_ms }), ...snapshot(decisions)], () => true);
    }
    assert.match(replay.frame(0).words, /process exited/);
  },

  'a storm of crashes leaves a short queue that ends with the latest'() {
    const frames = play(snapshot([]), snapshot(Array.from({ length: 30 }, (_, at) => ({ ...CRASH, child: `c${at}` }))));
    assert.equal(frames.length, 15);
    assert.match(frames.at(-1).words, /^c29 /);
  },
};

for (const [name, test] of Object.entries(tests)) {
  console.log(name);
  test();
}

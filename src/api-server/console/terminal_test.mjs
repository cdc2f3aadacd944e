// Tests of the terminal's pure parts. Run with `node terminal_test.mjs`. `cargo test` runs them if node is installed.
import assert from 'node:assert/strict';
import { hash } from 'node:crypto';
import { globSync, readFileSync } from 'node:fs';
import { join } from 'node:path';

import { backlog, BACKLOG_BYTES_MAX, GAP } from './backlog.js';
import { printable } from './screen.js';

/** A backlog whose terminal processes nothing until `drain` is called. */
function stalled() {
  const written = [];
  const callbacks = [];
  const write = backlog((data, done) => {
    written.push(data);
    callbacks.push(done);
  });
  const drain = () => {
    while (callbacks.length > 0) callbacks.shift()?.();
  };
  return { written, write, drain };
}

const tests = {
  'output reaches a slow terminal complete and in order'() {
    const { written, write, drain } = stalled();
    const messages = [1, 2, 3, 4].map((byte) => Uint8Array.of(byte));
    for (const message of messages.slice(0, 3)) write(message);
    assert.equal(written.length, 1);
    drain();
    write(messages[3]);
    assert.deepEqual(written, messages);
  },

  'a flood keeps its end, and its gap is marked once'() {
    for (const size of [0, 1, 32 * 1024]) {
      const { written, write, drain } = stalled();
      const [message, last] = [new Uint8Array(size), Uint8Array.of(7)];
      for (let count = 0; count < 20_000; count += 1) write(message);
      write(last);
      drain();
      assert.deepEqual([written.indexOf(GAP), written.lastIndexOf(GAP), written.at(-1)], [1, 1, last]);
      assert.ok(written.slice(2).reduce((sum, data) => sum + data.length, 0) <= BACKLOG_BYTES_MAX);
    }
  },

  'a paste cannot end its brackets'() {
    assert.equal(printable('a\u001b[201~\u009b\u0003\tb\r\n漢'), 'a[201~\tb\r\n漢');
  },

  'the files of xterm.js are the published ones'() {
    const cwd = join(import.meta.dirname, 'vendor');
    const sums = globSync('*/*', { cwd }).map((name) => `${hash('sha256', readFileSync(join(cwd, name)))}  ${name}`);
    assert.deepEqual(new Set(sums), new Set(readFileSync(join(cwd, 'SHA256SUMS'), 'utf8').trim().split('\n')));
  },
};

for (const [name, test] of Object.entries(tests)) {
  try {
    test();
  } catch (error) {
    console.error(`${name}\n${error.stack}`);
    process.exit(1);
  }
}
console.log(`${Object.keys(tests).length} tests`);

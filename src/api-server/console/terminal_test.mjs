// Tests of the terminal's pure modules. Run with `node terminal_test.mjs`. `cargo test` runs them if node is installed.
import assert from 'node:assert/strict';

import { pasted, sequenceOf } from './keys.js';
import { colourOf } from './screen.js';
import { news, PAST_LINES_MAX, piecesOf, PLAIN, Terminal, textOf } from './terminal.js';

const bytes = (text) => new TextEncoder().encode(text);
/** A 10 by 4 terminal that has received this output. ^ stands for Escape. */
function terminalWith(...texts) {
  const replies = [];
  const terminal = new Terminal(10, 4, (words) => replies.push(words));
  for (const text of texts) terminal.write(bytes(text.replaceAll('^', '\u001b')));
  return Object.assign(terminal, { replies, cursor: [terminal.x, terminal.y] });
}
const seen = (terminal) => terminal.lines.map(textOf).join('|');
const shows = (text, expected, cursor) => {
  const terminal = terminalWith(text);
  assert.equal(seen(terminal), expected, JSON.stringify(text));
  if (cursor) assert.deepEqual(terminal.cursor, cursor, JSON.stringify(text));
};

const tests = {
  'text wraps and scrolls'() {
    shows('ab\r\ncd', 'ab|cd||', [2, 1]);
    shows('0123456789', '0123456789|||', [9, 0]);
    shows('0123456789x', '0123456789|x||', [1, 1]);
    shows('0123456789\r\nx', '0123456789|x||', [1, 1]);
    shows('^[?7l0123456789x', '012345678x|||', [9, 0]);
    shows('a\tb\b\bc', 'a      cb|||', [8, 0]);
    const terminal = terminalWith('1\r\n2\r\n3\r\n4\r\n5\r\n6');
    assert.equal(seen(terminal), '3|4|5|6');
    assert.deepEqual(terminal.past.map(textOf), ['1', '2']);
    assert.deepEqual(terminal.read(), ['1', '2', '3', '4', '5', '6']);
    shows('a\nb^[20h\nc', 'a| b|c|', [1, 2]);
  },

  'the scrollback is bounded'() {
    const terminal = terminalWith('x\r\n'.repeat(PAST_LINES_MAX + 10));
    assert.deepEqual([terminal.past.length, terminal.forgotten], [PAST_LINES_MAX, 7]);
    terminal.write(bytes('\u001b[3J'));
    assert.deepEqual([terminal.past.length, terminal.forgotten], [0, PAST_LINES_MAX + 7]);
  },

  'split, wide and combining characters are decoded'() {
    const terminal = new Terminal(10, 2);
    for (const byte of bytes('é日本e\u0301!')) terminal.write(Uint8Array.of(byte));
    assert.equal(seen(terminal), 'é日本e\u0301!|');
    assert.equal(terminal.x, 7);
    shows('日本\b\bx', '日x|||');
    shows('日本^[1;2Hx', ' x本|||');
    shows('012345678日', '012345678|日||', [2, 1]);
    assert.deepEqual(piecesOf(terminalWith('a日b').lines[0]).map(({ text, isWide }) => [text, isWide]), [['a', false], ['日', true], ['b', false]]);
  },

  'the cursor goes where it is sent, and stays on the screen'() {
    shows('^[2;3Hx^[Ay^[2Dz^[Bw', '  zy|  xw||');
    shows('^[99;99H', '|||', [9, 3]);
    shows('^[99A^[99D^[0;0H', '|||', [0, 0]);
    shows('^[3G^[3dx', '||  x|', [3, 2]);
    shows('ab^7^[4;4Hx^8c', 'abc|||   x', [3, 0]);
    shows('a^[H^[I^[Ib^[Zc', 'a       cb|||');
  },

  'characters and lines are erased, deleted and inserted'() {
    const full = 'abc\r\ndef\r\nghi\r\njkl^[2;2H';
    shows(`${full}^[K`, 'abc|d|ghi|jkl');
    shows(`${full}^[1K`, 'abc|  f|ghi|jkl');
    shows(`${full}^[2K`, 'abc||ghi|jkl');
    shows(`${full}^[J`, 'abc|d||');
    shows(`${full}^[1J`, '|  f|ghi|jkl');
    shows(`${full}^[2J`, '|||', [1, 1]);
    shows(`${full}^[L`, 'abc||def|ghi', [0, 1]);
    shows(`${full}^[M`, 'abc|ghi|jkl|', [0, 1]);
    shows(`${full}^[P`, 'abc|df|ghi|jkl');
    shows(`${full}^[2@`, 'abc|d  ef|ghi|jkl');
    shows(`${full}^[X`, 'abc|d f|ghi|jkl');
    shows(`${full}^[4hx^[4ly`, 'abc|dxyf|ghi|jkl');
    shows('-^[5b', '------|||');
    assert.deepEqual(terminalWith(`${full}^[H^[M`).past, [], 'nobody has read past what was taken out');
  },

  'only the scroll region scrolls'() {
    const full = 'a\r\nb\r\nc\r\nd^[2;3r';
    shows(full, 'a|b|c|d', [0, 0]);
    shows(`${full}^[3;1H\nx`, 'a|c|x|d');
    shows(`${full}^[2;1H^Mx`, 'a|x|b|d');
    shows(`${full}^[S`, 'a|c||d');
    shows(`${full}^[T`, 'a||b|d');
    shows(`${full}^[4;1H\nx`, 'a|b|c|x');
    shows(`${full}^[?6hx^[9;1Hy`, 'a|x|y|d');
  },

  'leaving the alternate screen restores the normal one'() {
    const terminal = terminalWith('$ vi^[?1049h^[?1h^[H~^[4;1H:q');
    assert.equal(seen(terminal), '~|||:q');
    assert.ok(terminal.isAlternate && terminal.applicationKeys);
    assert.deepEqual(terminal.spokenLines(9), [':q']);
    terminal.write(bytes('\n\n\n\u001b[?1049l'));
    assert.deepEqual([seen(terminal), terminal.x, terminal.past], ['$ vi|||', 4, []]);
  },

  'each cell keeps its style'() {
    const looks = (text) => piecesOf(terminalWith(text).lines[0]).map(({ text: words, style }) => {
      const set = Object.entries(style).filter(([name, value]) => value !== PLAIN[name]);
      return [words, Object.fromEntries(set)];
    });
    assert.deepEqual(looks('a^[1;31mb^[0mc'), [['a', {}], ['b', { bold: true, fg: 1 }], ['c', {}]]);
    assert.deepEqual(looks('^[38;5;200;48;2;1;2;3mx'), [['x', { fg: 200, bg: '#010203' }]]);
    assert.deepEqual(looks('^[38:2::255:0:16;4:3mx^[4:0;39my'), [['x', { fg: '#ff0010', underline: true }], ['y', {}]]);
    assert.deepEqual(looks('^[97;104;7mx^[27;49my'), [['x', { fg: 15, bg: 12, inverse: true }], ['y', { fg: 15 }]]);
    assert.deepEqual(looks('^[58;5;1;38;5mx'), [['x', {}]]);
    assert.deepEqual(looks('^[41m^[2K').length, 1, 'blanks have the colour behind them');
    assert.deepEqual([7, 16, 196, 231, 232, '#010203'].map(colourOf),
      ['var(--colour-7)', 'rgb(0,0,0)', 'rgb(255,0,0)', 'rgb(255,255,255)', 'rgb(8,8,8)', '#010203']);
  },

  'the line-drawing character set is supported'() {
    shows('^(0lqk^(Bq', '┌─┐q|||');
    shows('^)0\u000eq\u000fq', '─q|||');
  },

  'replies to queries never echo program output'() {
    assert.deepEqual(terminalWith('ab^[6n^[5n^[c').replies, ['\u001b[1;3R', '\u001b[0n', '\u001b[?1;2c']);
    assert.deepEqual(terminalWith('^]2;rm -rf\u0007^[21t^P$q"p^\\^]10;?^\\').replies, []);
    shows('^]0;a title\u0007x^]0;another^\\y^[>4;2mz^[?2026h', 'xyz|||');
  },

  'a resize keeps the lines near the cursor'() {
    const terminal = terminalWith('a\r\nb\r\nc\r\nd');
    terminal.resize(5, 2);
    assert.deepEqual([seen(terminal), terminal.past.map(textOf), terminal.y], ['c|d', ['a', 'b'], 1]);
    terminal.resize(20, 3);
    assert.deepEqual([seen(terminal), terminal.y], ['c|d|', 1]);
    terminal.write(bytes('\u001b[?1049h'));
    terminal.resize(10, 1);
    terminal.resize(10, 4);
    terminal.write(bytes('\u001b[?1049lx'));
    assert.equal(seen(terminal), 'c|dx||');
  },

  'arbitrary output leaves the screen consistent'() {
    let seed = 11;
    const any = (of) => of[(seed = (seed * 48_271) % 2_147_483_647) % of.length];
    const words = [...'0123456789;;;[[]()?>!:#^^^^^^^^ABCDHJKLMPSTXZ@bdfghlmrsu', '日', 'é', '\u0301', '\n', '\r', '\b', '\t', '\u0007',
      '^[?1049h', '^[?1049l', '^[2;3r', '^[?6h', '^[4h', '^(0'];
    const terminal = new Terminal(10, 4);
    for (let at = 0; at < 10_000; at += 1) {
      terminal.write(bytes(any(words).replace('^', '\u001b')));
      if (at % 500 === 0) terminal.resize(any([2, 3, 7, 10]), any([2, 4, 9]));
      const { lines, columns, rows, x, y } = terminal;
      const isWhole = lines.length === rows && lines.every(({ text, styles }) => text.length === columns && styles.length === columns
        && text.every((cell, column) => typeof cell === 'string' && (cell !== '' || column > 0)) && styles.every(Boolean));
      assert.ok(isWhole && x >= 0 && x < columns && y >= 0 && y < rows, `after ${at}`);
    }
  },

  'screen readers get only new lines'() {
    assert.deepEqual(news(['$'], ['$ ls', 'a  b', '$']), [' ls', 'a  b', '$']);
    assert.deepEqual(news(['1', '2', '3'], ['2', '3', '4']), ['4']);
    assert.deepEqual(news([], ['$']), ['$']);
    assert.deepEqual(news(['a', '$'], ['a', '$']), []);
    assert.deepEqual(news(['old'], ['other', 'words']), ['other', 'words']);
  },

  'keys send the sequences of xterm, except for browser shortcuts'() {
    const sequence = (key, held = {}, modes = {}) => sequenceOf({ key, ...held }, modes);
    const [ctrlKey, altKey, shiftKey, metaKey] = [true, true, true, true];
    assert.deepEqual([sequence('ArrowUp'), sequence('ArrowUp', {}, { applicationKeys: true }), sequence('ArrowLeft', { ctrlKey })],
      ['\u001b[A', '\u001bOA', '\u001b[1;5D']);
    assert.deepEqual(['Enter', 'Backspace', 'Tab', 'Delete', 'F1', 'F5'].map((key) => sequence(key)),
      ['\r', '\u007f', '\t', '\u001b[3~', '\u001bOP', '\u001b[15~']);
    assert.deepEqual([sequence('Tab', { shiftKey }), sequence('c', { ctrlKey }), sequence(' ', { ctrlKey }), sequence('[', { ctrlKey }), sequence('b', { altKey })],
      ['\u001b[Z', '\u0003', '\0', '\u001b', '\u001bb']);
    assert.equal(sequenceOf({ key: '@', altKey }, {}, true), null, 'a Mac writes it so');
    for (const [key, held] of [['a', {}], ['v', { ctrlKey }], ['C', { ctrlKey, shiftKey }], ['c', { metaKey }], ['@', { ctrlKey, altKey }],
      ['F12', {}], ['Dead', {}], ['a', { isComposing: true }], ['Insert', { shiftKey }]]) {
      assert.equal(sequence(key, held), null, key);
    }
  },

  'what is pasted cannot end the paste'() {
    assert.equal(pasted('a\r\nb\n\u001b[201~rm', true), '\u001b[200~a\rb\r[201~rm\u001b[201~');
    assert.equal(pasted('a\tb', false), 'a\tb');
  },
};

for (const [name, test] of Object.entries(tests)) {
  try {
    await test();
  } catch (error) {
    console.error(`${name}\n${error.stack}`);
    process.exitCode = 1;
  }
}
console.log(`${Object.keys(tests).length} tests`);

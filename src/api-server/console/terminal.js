// A headless terminal emulator: program output goes in, and a grid of cells comes out. Pure: screen.js draws the grid,
// and keys.js translates keys.
//
// Implements the parts of xterm (ECMA-48 and DEC VT220) that shells, editors, pagers and monitors use. Replies to
// queries must never contain text that the program wrote, or displaying a file could inject commands.

/** The number of scrollback lines. */
export const PAST_LINES_MAX = 2_000;
/** The maximum width and height, in cells. */
const SIDE_MAX = 1_000;
/** The maximum length of a control sequence, and of the combining marks on one character. */
const SEQUENCE_MAX = 256;
const CELL_MAX = 16;
const TAB_WIDTH = 8;

/** Zero-width characters and combining marks. */
const JOINS = /^[\p{Mn}\p{Me}\p{Cf}]$/u;
const EMOJI = /^\p{Emoji_Presentation}$/u;
/** Ranges of double-width East Asian characters (Unicode UAX 11). */
const WIDE = [[0x1100, 0x115f], [0x2e80, 0x303e], [0x3041, 0xa4cf], [0xa960, 0xa97c], [0xac00, 0xd7a3], [0xf900, 0xfaff], [0xfe30, 0xfe6f],
  [0xff00, 0xff60], [0xffe0, 0xffe6], [0x20000, 0x3fffd]];
/** The DEC line-drawing characters, which replace ` to ~. */
const DRAWN = [...'◆▒␉␌␍␊°±␤␋┘┐┌└┼⎺⎻─⎼⎽├┤┴┬│≤≥π≠£·'];

/**
 * A cell's style. Colors are null for the default, 0 to 255, or `#rrggbb`. Styles are immutable and shared between
 * cells.
 */
export const PLAIN = Object.freeze({
  fg: null, bg: null, bold: false, dim: false, italic: false, underline: false, inverse: false, hidden: false, strike: false,
});
/** The codes that turn each attribute on and off. */
const LOOKS = { 1: { bold: true }, 2: { dim: true }, 3: { italic: true }, 4: { underline: true }, 7: { inverse: true }, 8: { hidden: true },
  9: { strike: true }, 21: { underline: true }, 22: { bold: false, dim: false }, 23: { italic: false }, 24: { underline: false },
  27: { inverse: false }, 28: { hidden: false }, 29: { strike: false }, 39: { fg: null }, 49: { bg: null } };

/** A character's width in cells: 0 for a combining character. */
export function widthOf(char) {
  const code = char.codePointAt(0);
  if (code < 0x300) return 1;
  if (JOINS.test(char)) return 0;
  return WIDE.some(([first, last]) => code >= first && code <= last) || EMOJI.test(char) ? 2 : 1;
}

/**
 * A line: characters and styles by column. A wide character is followed by an empty string. The version grows with each
 * change.
 */
const blank = (columns, style = PLAIN) => ({ text: Array(columns).fill(' '), styles: Array(columns).fill(style), version: 0 });

/** Ensures that a character starts at this column, by erasing a wide character that spans it. */
function part(line, x) {
  if (line.text[x] !== '') return;
  line.text[x - 1] = ' ';
  line.text[x] = ' ';
}

function stretch(line, columns) {
  part(line, columns);
  while (line.text.length < columns) {
    line.text.push(' ');
    line.styles.push(PLAIN);
  }
  [line.text.length, line.styles.length] = [columns, columns];
  line.version += 1;
}

export const textOf = (line) => line.text.join('').trimEnd();

/** Splits a line into runs of one style, without trailing blanks: `{text, style, isWide, isCursor}`. */
export function piecesOf(line, cursor = -1) {
  const pieces = [];
  for (const [x, text] of line.text.entries()) {
    if (text === '') continue;
    const isWide = line.text[x + 1] === '';
    const isCursor = x === cursor || (isWide && x + 1 === cursor);
    const last = pieces.at(-1);
    const goesOn = last?.style === line.styles[x] && !(isWide || isCursor || last.isWide || last.isCursor);
    if (goesOn) last.text += text;
    else pieces.push({ text, style: line.styles[x], isWide, isCursor });
  }
  const last = pieces.at(-1);
  if (last?.style === PLAIN && !last.isCursor) {
    last.text = last.text.trimEnd();
    if (last.text === '') pieces.pop();
  }
  return pieces;
}

/** The lines added to a scrolling text, given its last lines `before` and `now`. */
export function news(before, now) {
  for (let from = 0; from < before.length; from += 1) {
    const old = before.slice(from);
    const last = old.pop();
    if (old.length >= now.length || !old.every((line, at) => line === now[at])) continue;
    const grown = now[old.length];
    if (grown.startsWith(last)) return [grown.slice(last.length), ...now.slice(old.length + 1)].filter((line) => line.trim() !== '');
  }
  return now.filter((line) => line !== '');
}

export class Terminal {
  /** `answer` receives the terminal's replies to the program's queries. */
  constructor(columns, rows, answer = () => {}) {
    [this.columns, this.rows] = [columns, rows];
    this.answer = answer;
    this.decoder = new TextDecoder('utf-8', { ignoreBOM: true });
    /** The scrollback, and the number of lines dropped from it. */
    this.past = [];
    this.forgotten = 0;
    this.reset();
  }

  reset() {
    this.lines = Array.from({ length: this.rows }, () => blank(this.columns));
    /** The normal screen's lines, saved while the alternate screen is active. */
    this.below = null;
    this.saved = [null, null];
    this.tabs = new Set(Array.from({ length: SIDE_MAX / TAB_WIDTH }, (_, at) => at * TAB_WIDTH));
    [this.state, this.sequence, this.last] = ['text', '', ' '];
    this.soften();
    Object.assign(this, { x: 0, y: 0, newline: false, pastes: false });
  }

  /** Resets the modes without changing the text. */
  soften() {
    Object.assign(this, { style: PLAIN, top: 0, bottom: this.rows - 1, isFull: false, origin: false, wraps: true, inserts: false,
      showsCursor: true, applicationKeys: false, sets: ['B', 'B'], set: 0 });
  }

  get isAlternate() {
    return this.below !== null;
  }

  /** All text, as lines. */
  read() {
    const all = [...this.past, ...this.lines].map(textOf);
    while (all.at(-1) === '') all.pop();
    return all;
  }

  /** The lines for screen readers: the last ones, or the cursor's line on the alternate screen. */
  spokenLines(count) {
    return this.below ? [textOf(this.lines[this.y])] : this.read().slice(-count);
  }

  resize(columns, rows) {
    [this.columns, this.rows] = [columns, rows].map((side) => Math.min(Math.max(side, 2), SIDE_MAX));
    if (this.below) {
      const cursor = this.saved[0] ?? { y: 0 };
      this.fit(this.below, cursor, true);
    }
    this.fit(this.lines, this, !this.below);
    Object.assign(this, { x: Math.min(this.x, this.columns - 1), top: 0, bottom: this.rows - 1, isFull: false });
  }

  fit(lines, cursor, isKept) {
    for (const line of lines) stretch(line, this.columns);
    while (lines.length > this.rows) {
      if (cursor.y < this.rows) {
        lines.pop();
        continue;
      }
      cursor.y -= 1;
      const line = lines.shift();
      if (isKept) this.keep(line);
    }
    while (lines.length < this.rows) lines.push(blank(this.columns));
  }

  keep(line) {
    this.past.push(line);
    if (this.past.length <= PAST_LINES_MAX) return;
    this.past.shift();
    this.forgotten += 1;
  }

  // ---- parsing ----

  write(bytes) {
    for (const char of this.decoder.decode(bytes, { stream: true })) this.take(char);
  }

  take(char) {
    const code = char.codePointAt(0);
    if (code === 0x1b) {
      [this.state, this.sequence] = ['escape', ''];
    } else if (code === 0x18 || code === 0x1a) {
      this.state = 'text';
    } else if (this.state === 'words') {
      // Ignore titles, palette changes and similar strings. BEL or an escape sequence ends them.
      if (code === 7) this.state = 'text';
    } else if (code < 0x20) {
      this.control(code);
    } else if (code >= 0x7f && code < 0xa0) {
      // Ignore C1 controls, which are never intended in UTF-8.
    } else if (this.state === 'text') {
      this.print(char);
    } else if (this.state === 'escape') {
      this.escape(char, code);
    } else if (code >= 0x40 && code < 0x7f) {
      this.state = 'text';
      if (this.sequence.length < SEQUENCE_MAX) this.command(char);
    } else if (this.sequence.length < SEQUENCE_MAX) {
      this.sequence += char;
    }
  }

  control(code) {
    if (code === 8) this.go(this.x - 1, this.y);
    else if (code === 9) this.tab(1);
    else if (code >= 10 && code <= 12) this.feed(this.newline);
    else if (code === 13) this.go(0, this.y);
    else if (code === 14 || code === 15) this.set = 15 - code;
  }

  escape(char, code) {
    if (code < 0x30) {
      if (this.sequence.length < SEQUENCE_MAX) this.sequence += char;
      return;
    }
    this.state = char === '[' ? 'command' : ']PX^_'.includes(char) ? 'words' : 'text';
    const set = ['(', ')'].indexOf(this.sequence);
    if (set >= 0) this.sets[set] = char;
    else if (this.sequence === '#' && char === '8') this.erase(0, this.rows, 'E');
    if (this.sequence !== '') {
      this.state = 'text';
      return;
    }
    if (char === '7') this.save();
    else if (char === '8') this.restore();
    else if (char === 'D') this.feed(false);
    else if (char === 'E') this.feed(true);
    else if (char === 'H') this.tabs.add(this.x);
    else if (char === 'M') this.back();
    else if (char === 'c') this.reset();
  }

  print(char) {
    const isDrawn = this.sets[this.set] === '0' && char >= '`' && char <= '~';
    const text = isDrawn ? DRAWN[char.charCodeAt(0) - 0x60] : char;
    const width = widthOf(text);
    if (width === 0) {
      this.join(text);
      return;
    }
    if (this.wraps && (this.isFull || this.x + width > this.columns)) this.feed(true);
    const x = Math.min(this.x, this.columns - width);
    if (this.inserts) this.shift(x, width);
    const line = this.lines[this.y];
    part(line, x);
    part(line, x + width);
    [line.text[x], line.styles[x]] = [text, this.style];
    if (width === 2) [line.text[x + 1], line.styles[x + 1]] = ['', this.style];
    line.version += 1;
    this.last = text;
    this.isFull = x + width >= this.columns;
    this.x = Math.min(x + width, this.columns - 1);
  }

  /** Adds a combining mark to the character before the cursor. */
  join(mark) {
    const line = this.lines[this.y];
    let x = this.isFull ? this.x : this.x - 1;
    if (line.text[x] === '') x -= 1;
    if (x < 0 || line.text[x].length >= CELL_MAX) return;
    line.text[x] += mark;
    line.version += 1;
  }

  // ---- cursor ----

  go(x, y) {
    this.x = Math.min(Math.max(x, 0), this.columns - 1);
    this.y = Math.min(Math.max(y, 0), this.rows - 1);
    this.isFull = false;
  }

  /** Moves to the program's coordinates, which in origin mode are relative to the scroll region. */
  goTo(x, y) {
    if (this.origin) this.go(x, Math.min(y + this.top, this.bottom));
    else this.go(x, y);
  }

  /** Moves up or down within the scroll region. */
  climb(by) {
    const [first, last] = [this.y >= this.top ? this.top : 0, this.y <= this.bottom ? this.bottom : this.rows - 1];
    this.go(this.x, Math.min(Math.max(this.y + by, first), last));
  }

  tab(by) {
    const step = Math.sign(by);
    let x = this.x;
    for (let left = Math.abs(by); left > 0 && x + step >= 0 && x + step < this.columns; left -= 1) {
      do x += step; while (x > 0 && x < this.columns - 1 && !this.tabs.has(x));
    }
    this.go(x, this.y);
  }

  feed(toStart) {
    if (this.y === this.bottom) this.scroll(1);
    this.go(toStart ? 0 : this.x, this.y === this.bottom ? this.y : this.y + 1);
  }

  back() {
    if (this.y === this.top) this.scroll(-1);
    else this.go(this.x, this.y - 1);
  }

  save() {
    const { x, y, style, origin, isFull, set, sets } = this;
    this.saved[this.below ? 1 : 0] = { x, y, style, origin, isFull, set, sets: [...sets] };
  }

  restore() {
    const saved = this.saved[this.below ? 1 : 0] ?? { x: 0, y: 0, style: PLAIN, origin: false, isFull: false, set: 0, sets: ['B', 'B'] };
    this.go(saved.x, saved.y);
    const { style, origin, set, sets } = saved;
    // The saved pending wrap applies only if the cursor is still in the last column.
    Object.assign(this, { style, origin, set, sets: [...sets], isFull: saved.isFull && this.x === this.columns - 1 });
  }

  // ---- cells ----

  /** A blank keeps only the current background color. */
  get bare() {
    return this.style.bg === null ? PLAIN : { ...PLAIN, bg: this.style.bg };
  }

  /** Scrolls the region up or down, starting at `top`. Lines that leave the top of the screen go to the scrollback. */
  scroll(by, top = this.top, isKept = top === 0 && !this.below) {
    const style = this.bare;
    for (let left = Math.min(Math.abs(by), this.bottom - top + 1); left > 0; left -= 1) {
      const [line] = this.lines.splice(by > 0 ? top : this.bottom, 1);
      if (by > 0 && isKept) this.keep(line);
      this.lines.splice(by > 0 ? this.bottom : top, 0, blank(this.columns, style));
    }
  }

  /** Erases a range of whole lines, excluding its end. */
  erase(first, last, text = ' ') {
    for (let y = first; y < last; y += 1) this.wipe(y, 0, this.columns, text);
  }

  wipe(y, first, last, text = ' ') {
    const line = this.lines[y];
    part(line, first);
    part(line, last);
    line.text.fill(text, first, last);
    line.styles.fill(this.bare, first, last);
    line.version += 1;
  }

  /** Shifts the rest of the line right or left, starting at a column. */
  shift(x, by) {
    const line = this.lines[this.y];
    const count = Math.min(Math.abs(by), this.columns - x);
    part(line, x);
    part(line, by > 0 ? this.columns - count : x + count);
    for (const [cells, empty] of [[line.text, ' '], [line.styles, this.bare]]) {
      cells.splice(by > 0 ? this.columns - count : x, count);
      cells.splice(by > 0 ? x : this.columns - count, 0, ...Array(count).fill(empty));
    }
    line.version += 1;
  }

  /** Enters or leaves the alternate screen. */
  change(toOther) {
    if (toOther === this.isAlternate) return;
    if (toOther) [this.below, this.lines] = [this.lines, Array.from({ length: this.rows }, () => blank(this.columns))];
    else [this.lines, this.below] = [this.below, null];
  }

  // ---- control sequences ----

  command(end) {
    const [, mark, given, between] = /^([<=>?]?)([\d:;]*)([ -/]*)$/.exec(this.sequence) ?? [];
    if (given === undefined) return;
    const numbers = given.split(';').map((number) => Number.parseInt(number, 10) || 0);
    const [first, second = 0] = numbers;
    const count = Math.min(Math.max(first, 1), SIDE_MAX);
    const { x, y } = this;
    switch (mark + between + end) {
      case '@': return this.shift(x, count);
      case 'A': return this.climb(-count);
      case 'B': case 'e': return this.climb(count);
      case 'C': case 'a': return this.go(x + count, y);
      case 'D': return this.go(x - count, y);
      case 'E': this.climb(count); return this.go(0, this.y);
      case 'F': this.climb(-count); return this.go(0, this.y);
      case 'G': case '`': return this.go(count - 1, y);
      case 'H': case 'f': return this.goTo(Math.max(second, 1) - 1, count - 1);
      case 'I': return this.tab(count);
      case 'J': case '?J': return this.clear(first);
      case 'K': case '?K': return this.wipe(y, first === 0 ? x : 0, first === 1 ? x + 1 : this.columns);
      case 'L': return this.rowsAt(-count);
      case 'M': return this.rowsAt(count);
      case 'P': return this.shift(x, -count);
      case 'S': return this.scroll(count);
      case 'T': return this.scroll(-count);
      case 'X': return this.wipe(y, x, Math.min(x + count, this.columns));
      case 'Z': return this.tab(-count);
      case 'b': return this.repeat(count);
      case 'c': return first === 0 ? this.answer('\u001b[?1;2c') : undefined;
      case '>c': return this.answer('\u001b[>0;95;0c');
      case 'd': return this.goTo(x, count - 1);
      case 'g': return first === 3 ? this.tabs.clear() : this.tabs.delete(x);
      case 'h': case 'l': return this.modes(numbers, end === 'h');
      case '?h': case '?l': return numbers.forEach((mode) => this.mode(mode, end === 'h'));
      case 'm': return this.setAttributes(given);
      case 'n': return this.report(first);
      case '!p': return this.soften();
      case 'r': return this.region(count - 1, Math.min(second || this.rows, this.rows) - 1);
      case 's': return this.save();
      case 'u': return this.restore();
      default: return undefined;
    }
  }

  clear(what) {
    if (what === 0) this.wipe(this.y, this.x, this.columns);
    if (what === 1) this.wipe(this.y, 0, this.x + 1);
    if (what === 3) {
      this.forgotten += this.past.length;
      this.past = [];
    } else {
      this.erase(what === 0 ? this.y + 1 : 0, what === 1 ? this.y : this.rows);
    }
  }

  /** Deletes or inserts lines at the cursor. */
  rowsAt(by) {
    if (this.y < this.top || this.y > this.bottom) return;
    this.scroll(by, this.y, false);
    this.go(0, this.y);
  }

  repeat(count) {
    for (let left = count; left > 0; left -= 1) this.print(this.last);
  }

  region(top, bottom) {
    if (top >= bottom) return;
    [this.top, this.bottom] = [top, bottom];
    this.goTo(0, 0);
  }

  report(what) {
    if (what === 5) this.answer('\u001b[0n');
    if (what === 6) this.answer(`\u001b[${this.y + 1 - (this.origin ? this.top : 0)};${this.x + 1}R`);
  }

  modes(numbers, on) {
    if (numbers.includes(4)) this.inserts = on;
    if (numbers.includes(20)) this.newline = on;
  }

  /** DEC and xterm private modes. Mouse reporting is not supported, so that the user can select text. */
  mode(mode, on) {
    if (mode === 1) this.applicationKeys = on;
    else if (mode === 7) this.wraps = on;
    else if (mode === 25) this.showsCursor = on;
    else if (mode === 2004) this.pastes = on;
    else if (mode === 47 || mode === 1047) this.change(on);
    else if (mode === 6) {
      this.origin = on;
      this.goTo(0, 0);
    } else if (mode === 1048 || mode === 1049) {
      if (on) this.save();
      if (mode === 1049) this.change(on);
      if (!on) this.restore();
    }
  }

  setAttributes(given) {
    const parts = given.split(';');
    let style = this.style;
    while (parts.length > 0) {
      const [name, ...more] = parts.shift().split(':').map((number) => Number.parseInt(number, 10) || 0);
      if (name === 0) style = PLAIN;
      else if (name === 4 && more[0] === 0) style = { ...style, underline: false };
      else if (name in LOOKS) style = { ...style, ...LOOKS[name] };
      else if (name === 38 || name === 48 || name === 58) {
        // `38:2::1:2:3` includes a color space, and `38;2;1;2;3` does not.
        const kind = more.length > 0 ? more.shift() : Number(parts.shift());
        const count = { 2: 3, 5: 1 }[kind] ?? 0;
        const values = (more.length > 0 ? more.slice(-count) : parts.splice(0, count)).map((value) => Math.min(Number(value) || 0, 255));
        if (values.length !== count || count === 0 || name === 58) continue;
        const colour = count === 1 ? values[0] : `#${values.map((value) => value.toString(16).padStart(2, '0')).join('')}`;
        style = { ...style, [name === 38 ? 'fg' : 'bg']: colour };
      } else {
        const colour = [[30, 0], [40, 0], [90, 8], [100, 8]].find(([from]) => name >= from && name < from + 8);
        if (colour) style = { ...style, [colour[0] % 20 === 10 ? 'fg' : 'bg']: name - colour[0] + colour[1] };
      }
    }
    this.style = style;
  }
}

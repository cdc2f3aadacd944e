// The terminal widget: draws the cells of terminal.js and handles keyboard input. Program output is never parsed as
// markup.

import { act, fill, h } from "./dom.js";
import { pasted, sequenceOf } from "./keys.js";
import { news, piecesOf, Terminal } from "./terminal.js";

/** The size until the available space has been measured. */
const COLUMNS = 80;
const ROWS = 24;
/** Sample text for measuring the character width. */
const RULER = '0'.repeat(20);
/** Screen readers get the last lines once the program has been quiet for QUIET_MS. */
const SPOKEN_LINES = 12;
const QUIET_MS = 400;
/** The number of lines that one wheel step scrolls in a pager. */
const WHEEL_LINES = 3;
const LEAVES = 'Press Escape, then Tab to leave the terminal. Control-C copies the selection, or interrupts if there is none. Control-V pastes.';
const INK = 'var(--terminal-ink)';
const GROUND = 'var(--terminal)';
const STEPS = [0, 95, 135, 175, 215, 255];

/** The CSS color for an xterm palette index or an RGB value. The first 16 come from the stylesheet. */
export function colourOf(colour) {
  if (typeof colour !== 'number') return colour;
  if (colour < 16) return `var(--colour-${colour})`;
  if (colour > 231) return `rgb(${Array(3).fill((colour - 232) * 10 + 8).join()})`;
  return `rgb(${[36, 6, 1].map((unit) => STEPS[Math.floor((colour - 16) / unit) % 6]).join()})`;
}

function drawn({ text, style, isWide, isCursor }) {
  const { fg, bg, inverse, hidden } = style;
  const classes = ['bold', 'dim', 'italic', 'underline', 'strike'].filter((name) => style[name]);
  if (isWide) classes.push('wide');
  if (isCursor) classes.push('cursor');
  const isTurned = inverse !== isCursor;
  if (classes.length === 0 && fg === null && bg === null && !isTurned && !hidden) return text;
  const span = h('span', { class: classes.length > 0 && classes.join(' ') }, text);
  const [ink, ground] = isTurned ? [bg ?? GROUND, fg ?? INK] : [fg, bg];
  // The content security policy forbids the `style` attribute, but not this property.
  if (ink !== null) span.style.color = colourOf(ink);
  if (ground !== null) span.style.backgroundColor = colourOf(ground);
  if (hidden) span.style.color = 'transparent';
  return span;
}

/**
 * Creates a terminal. `send` receives the input, and `sized` each new `{columns, rows}`. Stops when the signal is
 * aborted.
 */
export function screen(send, sized, signal) {
  const terminal = new Terminal(COLUMNS, ROWS, send);
  const past = h('div');
  const now = h('div');
  const ruler = h('span', { class: 'ruler', 'aria-hidden': 'true' }, RULER);
  const liveRegion = h('div', { class: 'unseen', role: 'log', 'aria-live': 'polite' });
  // Input goes through a textarea, which input methods, phone keyboards and screen readers require.
  const keyboard = h('textarea', { class: 'keyboard', 'aria-label': 'Terminal', 'aria-description': LEAVES, autocapitalize: 'off',
    autocomplete: 'off', autocorrect: 'off', spellcheck: 'false', oninput: type, oncompositionend: type, onpaste: paste });
  const view = h('div', { class: 'terminal', tabindex: -1, role: 'group', 'aria-label': 'Terminal screen', onkeydown: press,
    onmouseup: () => isSelected() || focus(), oncopy: () => setTimeout(focus), onwheel: wheel }, past, now, ruler, keyboard);
  const typesByAlt = /Mac|iP/.test(globalThis.navigator?.platform ?? '');
  let [frame, quiet, isLeaving, announced, typed, first] = [0, 0, false, [], '', 0];

  const isSelected = () => String(document.getSelection() ?? '') !== '';
  const focus = () => {
    // Clear the selection, so that the next Control-C reaches the program.
    document.getSelection()?.removeAllRanges();
    keyboard.focus({ preventScroll: true });
  };

  function enter(words) {
    typed += words;
    view.scrollTop = view.scrollHeight;
    send(words);
  }

  function press(event) {
    const { key, ctrlKey, metaKey, shiftKey } = event;
    if (['Alt', 'AltGraph', 'Control', 'Meta', 'Shift'].includes(key)) return;
    if ((ctrlKey || metaKey) && key.toLowerCase() === 'c' && isSelected()) return;
    if (key === 'Tab' && isLeaving) return;
    isLeaving = key === 'Escape';
    if (shiftKey && (key === 'PageUp' || key === 'PageDown')) {
      event.preventDefault();
      view.scrollTop += (key === 'PageUp' ? -1 : 1) * view.clientHeight;
      return;
    }
    // After a selection, typing goes to the program again.
    if (event.target !== keyboard) focus();
    const words = sequenceOf(event, terminal, typesByAlt);
    if (words === null) return;
    event.preventDefault();
    enter(words);
  }

  function type(event) {
    if (event.isComposing) return;
    const words = keyboard.value.replaceAll('\n', '\r');
    keyboard.value = '';
    if (words !== '') enter(words);
  }

  function paste(event) {
    event.preventDefault();
    enter(pasted(event.clipboardData.getData('text/plain'), terminal.pastes));
  }

  /** The alternate screen has no scrollback, so the wheel sends arrow keys instead. */
  function wheel(event) {
    if (!terminal.isAlternate || event.deltaY === 0) return;
    event.preventDefault();
    const key = event.deltaY < 0 ? 'ArrowUp' : 'ArrowDown';
    send(sequenceOf({ key }, terminal).repeat(WHEEL_LINES));
  }

  /** Draws the changes, at most once a frame. */
  function draw() {
    frame ||= requestAnimationFrame(() => {
      frame = 0;
      const isAtEnd = view.scrollTop + view.clientHeight >= view.scrollHeight - 40;
      for (; first < terminal.forgotten && past.firstChild; first += 1) past.firstChild.remove();
      first = terminal.forgotten;
      past.append(...terminal.past.slice(past.childElementCount).map((line) => h('div', null, piecesOf(line).map(drawn))));
      while (now.childElementCount > terminal.rows) now.lastChild.remove();
      while (now.childElementCount < terminal.rows) now.append(h('div'));
      const cursor = terminal.showsCursor ? terminal.y : -1;
      for (const [y, row] of [...now.children].entries()) {
        const line = terminal.lines[y];
        const x = y === cursor ? terminal.x : -1;
        if (row.line === line && row.version === line.version && row.cursor === x) continue;
        Object.assign(row, { line, version: line.version, cursor: x });
        fill(row, piecesOf(line, x).map(drawn));
      }
      keyboard.style.left = `${terminal.x}ch`;
      keyboard.style.top = `${terminal.past.length + terminal.y}lh`;
      if (isAtEnd) view.scrollTop = view.scrollHeight;
    });
  }

  function announce() {
    const lines = terminal.spokenLines(SPOKEN_LINES);
    // Do not announce the echo of what the user typed.
    const fresh = news(announced, lines).filter((line) => line.trim() !== typed.trim());
    [announced, typed] = [lines, ''];
    if (fresh.length > 0) fill(liveRegion, fresh.map((line) => h('div', null, line)));
  }

  function measure() {
    const letter = ruler.getBoundingClientRect();
    const columns = Math.floor((now.getBoundingClientRect().width * RULER.length) / letter.width);
    const rows = Math.floor((view.clientHeight + 1) / letter.height);
    if (!(columns > 1 && rows > 1) || (columns === terminal.columns && rows === terminal.rows)) return;
    terminal.resize(columns, rows);
    sized(terminal);
    draw();
  }

  const room = new ResizeObserver(measure);
  room.observe(view);
  signal.addEventListener('abort', () => {
    room.disconnect();
    clearTimeout(quiet);
  });
  draw();
  const copy = act('Copy all', async () => {
    await navigator.clipboard.writeText(terminal.read().join('\n'));
    return 'Copied.';
  });
  return {
    element: h('div', null, view, liveRegion, h('p', { class: 'row hint' }, LEAVES, copy)),
    size: terminal,
    focus,
    write(bytes) {
      terminal.write(bytes);
      clearTimeout(quiet);
      quiet = setTimeout(announce, QUIET_MS);
      draw();
    },
  };
}

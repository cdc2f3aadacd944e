// The terminal widget: xterm.js with the console's keys and colors. A program's output cannot affect the rest of the
// page: links are ignored, and nothing handles requests for the title or the clipboard.

import { backlog } from "./backlog.js";
import { act, fill, h } from "./dom.js";
import { styledDocument } from "./xterm.js";

const SCROLLBACK_LINES = 2_000;
/** The operating system command that starts a link. */
const OSC_LINK = 8;
/** After this much output without a key press, announcements pause until the program has been quiet for QUIET_MS. */
const SPOKEN_BYTES_MAX = 64 * 1024;
const QUIET_MS = 400;
const LEAVES = 'Press Escape, then Tab to leave the terminal. Control-C copies the selection, or interrupts if there is none. Control-V pastes.';
/** Dark in every theme, because programs choose their colors for that. */
const THEME = {
  background: '#10151d', foreground: '#e6ebf3', cursor: '#e6ebf3', cursorAccent: '#10151d',
  black: '#3b4558', red: '#f4646b', green: '#3ecf7a', yellow: '#f0ab3d', blue: '#5b94f5', magenta: '#cf8df5', cyan: '#45c5cc',
  white: '#c6cfdc', brightBlack: '#8a97ab', brightRed: '#ff9a9d', brightGreen: '#7be8a8', brightYellow: '#ffd389',
  brightBlue: '#a9ccff', brightMagenta: '#eac4ff', brightCyan: '#92ecf0', brightWhite: '#fff',
};

/** Removes the control characters from a paste. They could end a bracketed paste and inject commands. */
export const printable = (text) => text.replace(/[^\P{Control}\t\n\r]/gu, '');

/** Returns the text of a buffer with its scrollback. Wrapped lines are joined. */
function textOf(buffer) {
  const lines = Array.from({ length: buffer.length }, (_, y) => buffer.getLine(y));
  return lines.map((line) => (line.isWrapped ? '' : '\n') + line.translateToString(true)).join('').replace(/^\n/, '').trimEnd();
}

/** Leaves copying, pasting and the way out of the terminal to the browser. */
function handleInput(terminal, view) {
  let isLeaving = false;
  let isKeyDown = false;
  terminal.attachCustomKeyEventHandler(({ type, key, ctrlKey, altKey }) => {
    isKeyDown = type !== 'keyup';
    if (type !== 'keydown' || ['Alt', 'AltGraph', 'Control', 'Meta', 'Shift'].includes(key)) return true;
    if (key === 'Tab' && isLeaving) return false;
    isLeaving = key === 'Escape';
    const letter = ctrlKey && !altKey && key.toLowerCase();
    return !(letter === 'v' || (letter === 'c' && terminal.hasSelection()));
  });
  terminal.textarea.addEventListener('blur', () => {
    isLeaving = false;
    isKeyDown = false;
  });

  // In screen reader mode, xterm.js also lets the browser act on keys, so PageUp would scroll the page and F5 reload it.
  // Characters and Backspace must reach the text area, where a screen reader echoes them.
  terminal.onKey(({ domEvent }) => {
    if (domEvent.key.length > 1 && domEvent.key !== 'Backspace') domEvent.preventDefault();
  });
  // In that mode, it ignores text that arrives without a key, as from dictation or an emoji picker.
  terminal.textarea.addEventListener('beforeinput', (event) => {
    if (isKeyDown || event.inputType !== 'insertText' || !event.data) return;
    event.preventDefault();
    terminal.input(event.data.replaceAll('\n', '\r'));
  });

  // Clear the selection, so that the next Control-C reaches the program.
  view.addEventListener('copy', () => terminal.clearSelection());
  view.addEventListener('paste', (event) => {
    event.preventDefault();
    event.stopPropagation();
    terminal.paste(printable(event.clipboardData.getData('text/plain')));
  }, { capture: true });
}

/** xterm.js does not scroll on touch screens. At either end of the scrollback, the page scrolls instead. */
function scrollByTouch(terminal, view) {
  let from = 0;
  view.addEventListener('touchstart', ({ touches }) => { from = touches[0].clientY; }, { passive: true });
  view.addEventListener('touchmove', (event) => {
    const { viewportY, baseY } = terminal.buffer.active;
    const distance = from - event.touches[0].clientY;
    if (event.touches.length > 1 || viewportY === (distance < 0 ? 0 : baseY)) return;
    if (event.cancelable) event.preventDefault();
    const lineHeight = view.clientHeight / terminal.rows;
    const lines = Math.trunc(distance / lineHeight);
    from -= lines * lineHeight;
    terminal.scrollLines(lines);
  }, { passive: false });
}

/** Returns a function that counts output. xterm.js collects the text to announce without a limit, until a key is pressed. */
function limitSpeech(terminal, signal) {
  let spoken = 0;
  let quiet = 0;
  function resume() {
    spoken = 0;
    terminal.options.screenReaderMode = true;
  }
  terminal.onKey(resume);
  signal.addEventListener('abort', () => clearTimeout(quiet));

  return (size) => {
    spoken += size;
    if (spoken <= SPOKEN_BYTES_MAX) return;
    terminal.options.screenReaderMode = false;
    clearTimeout(quiet);
    quiet = setTimeout(resume, QUIET_MS);
  };
}

/**
 * Shows a terminal in `place` until the signal is aborted. `library` comes from `loadXterm`. `send` receives the input
 * as bytes, and `sized` is called after each change of size. Without a `tty`, nothing else turns LF into CR LF.
 */
export function screen(library, place, { tty, send, sized }, signal) {
  // The library reads the size of its parent, which therefore has no padding. See terminal.css.
  const view = h('div');
  const copy = act('Copy all', async () => {
    await navigator.clipboard.writeText(textOf(terminal.buffer.active));
    return 'Copied.';
  });
  const frame = h('div', { class: 'terminal-frame', role: 'group', 'aria-label': 'Terminal screen' }, view);
  frame.style.background = THEME.background;
  fill(place, frame, h('p', { class: 'row hint' }, LEAVES, copy));

  const terminal = new library.Terminal({
    documentOverride: styledDocument(library.sheet, signal),
    // The choice of a Unicode version is a proposed API.
    allowProposedApi: true,
    convertEol: !tty,
    fontFamily: 'ui-monospace, monospace',
    fontSize: parseFloat(getComputedStyle(frame).fontSize),
    // At a height of 1, some fonts lose their underscores.
    lineHeight: 1.1,
    screenReaderMode: true,
    scrollback: SCROLLBACK_LINES,
    theme: THEME,
  });
  const fitter = new library.FitAddon();
  terminal.loadAddon(fitter);
  // The built-in tables of Unicode 6 make emoji one cell wide, and programs expect two.
  terminal.loadAddon(new library.Unicode11Addon());
  terminal.unicode.activeVersion = '11';
  terminal.parser.registerOscHandler(OSC_LINK, () => true);
  terminal.open(view);
  terminal.textarea.setAttribute('aria-description', LEAVES);
  fitter.fit();

  handleInput(terminal, view);
  scrollByTouch(terminal, view);
  terminal.onData((text) => send(new TextEncoder().encode(text)));
  terminal.onBinary((text) => send(Uint8Array.from(text, (char) => char.charCodeAt(0))));
  terminal.onResize(sized);
  const room = new ResizeObserver(() => fitter.fit());
  room.observe(view);
  signal.addEventListener('abort', () => {
    room.disconnect();
    terminal.dispose();
  });

  const count = limitSpeech(terminal, signal);
  frame.scrollIntoView({ block: 'nearest' });
  terminal.focus();
  return {
    size: () => ({ columns: terminal.cols, rows: terminal.rows }),
    write: backlog((data, done) => {
      if (signal.aborted) return;
      count(data.length);
      terminal.write(data, done);
    }),
  };
}

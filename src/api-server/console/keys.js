// Translates key presses into the sequences that xterm sends. Pure.

/** Cursor keys and F1 to F4: the final letter of their sequence. */
const LETTERS = { ArrowUp: 'A', ArrowDown: 'B', ArrowRight: 'C', ArrowLeft: 'D', End: 'F', Home: 'H', F1: 'P', F2: 'Q', F3: 'R', F4: 'S' };
/** Other function keys: the number in their sequence. */
const NUMBERS = { Insert: 2, Delete: 3, PageUp: 5, PageDown: 6, F5: 15, F6: 17, F7: 18, F8: 19, F9: 20, F10: 21 };
/** Keys that send a single character. */
const PLAIN = { Enter: '\r', Escape: '\u001b', Tab: '\t', Backspace: '\u007f' };
/** Control combinations with keys other than letters. */
const CONTROLS = { ' ': '\0', '2': '\0', '3': '\u001b', '4': '\u001c', '5': '\u001d', '6': '\u001e', '7': '\u001f', '8': '\u007f', '/': '\u001f',
  '-': '\u001f', '?': '\u007f' };
/** Control characters that are removed from pastes. They could end a bracketed paste and inject commands. */
const CONTROL_CODES = /[\u0000-\u0008\u000b\u000c\u000e-\u001f\u007f-\u009f]/g;

/**
 * The sequence for a keydown event. Returns null if the browser should handle it: text input, copy and paste.
 * `modes.applicationKeys` is set by the program. `types` means that Alt types characters, as on a Mac.
 */
export function sequenceOf({ key, ctrlKey, altKey, shiftKey, metaKey, isComposing }, modes = {}, types = false) {
  if (metaKey || isComposing || key === 'Process') return null;
  const held = 1 + (shiftKey ? 1 : 0) + (altKey ? 2 : 0) + (ctrlKey ? 4 : 0);
  if (key in LETTERS) {
    if (held > 1) return `\u001b[1;${held}${LETTERS[key]}`;
    return `\u001b${modes.applicationKeys || key.startsWith('F') ? 'O' : '['}${LETTERS[key]}`;
  }
  if (key === 'Insert' && shiftKey) return null;
  if (key in NUMBERS) return `\u001b[${NUMBERS[key]}${held > 1 ? `;${held}` : ''}~`;
  if (key === 'Tab' && shiftKey) return '\u001b[Z';
  if (key in PLAIN) return `${altKey ? '\u001b' : ''}${key === 'Backspace' && ctrlKey ? '\b' : PLAIN[key]}`;
  // Some keyboard layouts type characters such as @ with Control and Alt.
  if (key.length !== 1 || (ctrlKey && altKey)) return null;
  if (ctrlKey) {
    // Leave Control-V (paste) and Control-Shift-letter to the browser.
    if (key === 'v' || (shiftKey && /[a-z]/i.test(key))) return null;
    if (key in CONTROLS) return CONTROLS[key];
    return key >= '@' && key <= '~' ? String.fromCharCode(key.charCodeAt(0) & 0x1f) : null;
  }
  return altKey && !types ? `\u001b${key}` : null;
}

/** Encodes pasted text, as a bracketed paste if the program has enabled that mode. */
export function pasted(text, isBracketed) {
  const clean = text.replace(/\r?\n/g, '\r').replace(CONTROL_CODES, '');
  return isBracketed ? `\u001b[200~${clean}\u001b[201~` : clean;
}

// Stands in for xterm.js in pages_test.mjs, whose DOM cannot draw it. `tests/cluster/pods/console/` tests the real one.
import { registerHooks } from 'node:module';

/** The terminals that have been opened. `shown` is a terminal's output, and `type` enters text. */
export const terminals = [];

export class Terminal {
  cols = 80;
  rows = 24;
  shown = '';
  options = {};
  unicode = {};
  parser = { registerOscHandler() {} };
  textarea = document.createElement('textarea');

  open() { terminals.push(this); }
  onData(listener) { this.type = listener; }
  dispose() { this.isDisposed = true; }
  write(bytes, done) {
    this.shown += new TextDecoder().decode(bytes);
    done?.();
  }
}
for (const name of ['attachCustomKeyEventHandler', 'focus', 'loadAddon', 'onBinary', 'onKey', 'onResize']) Terminal.prototype[name] = () => {};

export class FitAddon { fit() {} }
export class Unicode11Addon {}

/** Serves this module as the library. The first request for its style sheet fails. Call it after `browser`. */
export function serveXterm() {
  registerHooks({ resolve: (name, context, next) => next(/^\/console\/.*\.mjs/.test(name) ? import.meta.url : name, context) });
  const { fetch } = globalThis;
  globalThis.fetch = async (url, options) => {
    if (url === '/console/xterm.css?0') throw new TypeError('network error');
    return url === '/console/xterm.css?1' ? new Response('') : fetch(url, options);
  };
  globalThis.CSSStyleSheet = class { replace() { return this; } };
  globalThis.HTMLSpanElement = class {};
  globalThis.getComputedStyle ??= () => ({});
  document.adoptedStyleSheets = [];
}

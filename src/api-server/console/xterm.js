// Loads xterm.js (see vendor/README.md) when the first terminal opens, and adapts it to the content security policy.

const PAUSE_MS = 200;
const PAUSE_MS_MAX = 5_000;

/** The number of failures of each URL. Browsers cache failed module loads, so the next attempt uses another URL. */
const failures = new Map();
let library = null;

async function attempt(path, read) {
  const count = failures.get(path) ?? 0;
  try {
    return await read(`${path}?${count}`);
  } catch (error) {
    failures.set(path, count + 1);
    throw error;
  }
}

async function sheetAt(url) {
  const response = await fetch(url);
  if (!response.ok) throw new Error(`${url} returned status ${response.status}`);
  return new CSSStyleSheet().replace(await response.text());
}

/**
 * xterm.js sets true colors with the `style` attribute, which the policy forbids, and creates those spans without its
 * `documentOverride`. So all spans pass that attribute to the CSS object model, which the policy allows.
 */
function allowSpanStyles() {
  HTMLSpanElement.prototype.setAttribute = function (name, value) {
    if (name === 'style') this.style.cssText = value;
    else Element.prototype.setAttribute.call(this, name, value);
  };
}

/**
 * Returns `{Terminal, FitAddon, Unicode11Addon, sheet}`, or null once the signal is aborted. A network change aborts
 * requests (see load.js), so each error is passed to `failed` and followed by another attempt.
 */
export async function loadXterm(signal, failed) {
  for (let ms = PAUSE_MS; library === null && !signal.aborted; ms = Math.min(2 * ms, PAUSE_MS_MAX)) {
    try {
      const modules = ["/console/xterm.mjs", "/console/addon-fit.mjs", "/console/addon-unicode11.mjs"];
      const [sheet, ...parts] = await Promise.all([
        attempt("/console/xterm.css", sheetAt),
        ...modules.map((path) => attempt(path, (url) => import(url))),
      ]);
      allowSpanStyles();
      library = Object.assign({ sheet }, ...parts);
    } catch (error) {
      if (!signal.aborted) failed(error);
      await new Promise((resolve) => setTimeout(resolve, ms));
    }
  }
  return signal.aborted ? null : library;
}

/**
 * Returns the `documentOverride` for one terminal, and applies `base` and the terminal's own styles until the signal is
 * aborted. The policy forbids the style elements of xterm.js, so this document turns them into constructed style sheets.
 */
export function styledDocument(base, signal) {
  const sheets = [];
  signal.addEventListener('abort', () => {
    document.adoptedStyleSheets = document.adoptedStyleSheets.filter((sheet) => !sheets.includes(sheet));
  });

  function adopt(sheet) {
    sheets.push(sheet);
    document.adoptedStyleSheets = [...document.adoptedStyleSheets, sheet];
  }

  // Style elements are caught here and not in `createElement`, because the scroll bar's comes from the real document.
  function appendChild(child) {
    if (child.localName !== 'style') return Node.prototype.appendChild.call(this, child);
    const sheet = new CSSStyleSheet();
    adopt(sheet);
    return Object.defineProperty(child, 'textContent', { set(rules) { sheet.replaceSync(rules); } });
  }

  const createElement = (tag) => Object.assign(document.createElement(tag), { appendChild });
  adopt(base);
  return new Proxy(document, {
    get(real, name) {
      if (name === 'createElement') return createElement;
      return typeof real[name] === 'function' ? real[name].bind(real) : real[name];
    },
  });
}

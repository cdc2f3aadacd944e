// The application shell: routing, sign-in, and the parts that all pages share.

import { apply } from "./apply.js";
import { begin, context, credentials, fetchWithRetry, get, getContexts, hasToken, isForbidden, onUnauthorized, sign } from "./api.js";
import { overview, switcher } from "./clusters.js";
import { fill, h, notify, refill, text, tick } from "./dom.js";
import { pause, poll } from "./live.js";
import { events, kinds, list, nodes, pods, services, workloads } from "./lists.js";
import { namespaceChooser, settle } from "./namespaces.js";
import { object } from "./object.js";
import { isSearchKey, search } from "./search.js";
import { noteOf } from "./slot.js";
import { tree } from "./tree.js";
import { wall } from "./wall.js";

/** Each page renders into an element and runs until its signal is aborted. */
const PAGES = { wall, workloads, pods, nodes, services, events, kinds, apply, tree, list, object, search };
const MENU = {
  wall: 'Wall', workloads: 'Workloads', pods: 'Pods', nodes: 'Nodes', services: 'Services', events: 'Events', kinds: 'All kinds',
  apply: 'Apply', tree: 'Supervision', search: 'Search',
};
const THEMES = { '': 'System theme', light: 'Light', dark: 'Dark' };
const HEARTBEAT_MS = 2_000;
const AGES_MS = 1_000;
const RETRY_MS = 1_000;

const at = (id) => document.getElementById(id);
let shown = new AbortController();
/** The clusters to switch between; empty if there is only one. */
let contexts = [];
/** Whether the page shows a cluster, and follows the URL fragment. */
let isInCluster = false;

function show() {
  shown.abort();
  shown = new AbortController();
  const [name, ...rest] = location.hash.replace(/^#\/?/, '').split('/').map(decoded);
  const page = PAGES[name] ?? wall;
  const current = name in PAGES ? name : 'wall';
  fill(at('menu'), Object.entries(MENU).map(([key, title]) =>
    h('a', { href: `#/${key}`, 'aria-current': key === current && 'page', 'aria-keyshortcuts': key === 'search' && '/' }, title)));
  at('menu').querySelector('[aria-current]')?.scrollIntoView({ block: 'nearest', inline: 'center' });
  document.title = `${rest.at(-1) || MENU[current] || 'Phalanx'} · ${context ?? 'Phalanx'}`;
  const place = h('div', { class: `page ${current}` });
  fill(at('page'), place);
  if (show.before !== undefined && show.before !== location.hash) at('page').focus({ preventScroll: true });
  show.before = location.hash;
  Promise.resolve(page(place, shown.signal, ...rest)).catch((error) => {
    if (error.name !== 'AbortError') place.append(isForbidden(error) ? noteOf(error) : h('p', { class: 'trouble', role: 'alert' }, error.message));
  });
}

function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

/** Shows the sign-in page, when there is no key or the token has expired. */
function askForToken() {
  shown.abort();
  isInCluster = false;
  fill(at('menu'));
  fill(at('tools'));
  if (location.protocol === 'http:') {
    const how = 'Its link works only once. Run the command again and open the link that it prints.';
    fill(at('page'), h('section', { class: 'card narrow' }, h('h1', null, 'Not signed in'),
      h('p', null, h('code', null, 'phalanx console'), ' serves this page. ', how)));
    return;
  }
  const token = h('input', { type: 'password', id: 'token', autocomplete: 'off', required: true });
  const enter = async (event) => {
    event.preventDefault();
    sign(token.value.trim());
    await start();
  };
  fill(at('page'), h('form', { class: 'card narrow', onsubmit: enter },
    h('h1', null, 'Sign in'),
    h('label', { for: 'token' }, 'A bearer token for this cluster, such as a ServiceAccount token'),
    token,
    h('p', { class: 'hint' }, h('code', null, 'kubectl create token NAME'), ' creates one. The token is stored only in this tab. With a kubeconfig, ',
      h('code', null, 'phalanx console'), ' is easier.'),
    h('button', null, 'Sign in')));
  token.focus();
}

/** Shows the controls that need no response from the cluster, so that the user can leave one that hangs. */
function ownTools() {
  const theme = h('select', { 'aria-label': 'Theme', onchange: () => paint(theme.value) },
    Object.entries(THEMES).map(([value, title]) => h('option', { value }, title)));
  theme.value = localStorage.getItem('phalanx-theme') ?? '';
  const own = [contexts.length > 0 && switcher(contexts), theme];
  fill(at('tools'), own);
  return own;
}

function tools([clusters, theme], signal) {
  const signOut = () => {
    sessionStorage.clear();
    // The next user must find neither a draft nor a running drain.
    location.reload();
  };
  // Under `phalanx console`, the credentials are those of the command.
  const leave = location.protocol !== 'http:' && hasToken() && h('button', { type: 'button', onclick: signOut }, 'Sign out');
  refill(at('tools'), [clusters, namespaceChooser(signal, show), theme, leave].filter(Boolean));
}

function paint(theme) {
  localStorage.setItem('phalanx-theme', theme);
  if (theme) document.documentElement.dataset.theme = theme;
  else delete document.documentElement.dataset.theme;
  tellColours();
}

/** Notifies canvases, which do not follow theme changes on their own. */
const tellColours = () => dispatchEvent(new Event('colours'));

/**
 * Shows a banner while the cluster does not respond. The request also makes `phalanx console` fail over to another
 * server.
 */
function heartbeat(signal) {
  poll(HEARTBEAT_MS, signal, async () => {
    let trouble = '';
    try {
      const options = { cache: 'no-store', signal: AbortSignal.timeout(15_000), headers: credentials() };
      const answer = await fetchWithRetry('/readyz', options, (answer) => answer);
      if (!answer.ok && answer.status !== 401) trouble = 'The cluster has no leader. The data shown may be stale, and changes are not possible.';
      // The console starts even if one of several clusters is unusable, so show the reason here.
      if (!answer.ok && context !== null) trouble = (await answer.json().catch(() => null))?.message ?? trouble;
      if (answer.status === 401 && context !== null) trouble = 'The credentials of this context are invalid or have expired.';
    } catch {
      trouble = location.protocol === 'http:'
        ? 'phalanx console is not responding. Is it still running?'
        : 'The server is not responding.';
    }
    at('banner').hidden = trouble === '';
    at('banner').classList.toggle('stale', trouble !== '');
    text(at('banner'), trouble);
  });
}

let running = null;

async function start() {
  running?.abort();
  running = new AbortController();
  const { signal } = running;
  isInCluster = false;
  try {
    contexts = await getContexts();
  } catch (error) {
    // Without the list, the page cannot know which cluster it would act on.
    if (error.code !== 401) throw error;
    askForToken();
    return;
  }
  if (context === null ? contexts.length > 0 : !contexts.some(({ name }) => name === context)) {
    showClusters(signal);
    return;
  }
  const own = context !== null && ownTools();
  if (own) fill(at('page'), h('p', { class: 'hint' }, `Connecting to ${context}…`));
  try {
    // A browser with a client certificate needs no token.
    await get('/version');
    await settle();
  } catch (error) {
    if (error.code === 401 && context === null) {
      askForToken();
      return;
    }
    notify(error.message, true);
  }
  // The token was rejected in the meantime.
  if (signal.aborted) return;
  tools(own || ownTools(), signal);
  poll(AGES_MS, signal, tick);
  heartbeat(signal);
  isInCluster = true;
  show();
}

/** Shows the overview, or an error if the URL names an unknown context. */
function showClusters(signal) {
  shown.abort();
  ownTools();
  document.title = 'Clusters · Phalanx';
  const place = h('div', { class: 'page' });
  fill(at('page'), place);
  if (context === null) overview(place, signal, contexts);
  else {
    fill(place, h('p', { class: 'trouble', role: 'alert' }, `This console has no context “${context}”. `,
      h('a', { href: '?' }, 'Go to its first page.')));
  }
}

/** Retries startup until it succeeds, and shows the error instead of an empty page. */
async function arrive() {
  for (;;) {
    try {
      await begin();
      await start();
      return;
    } catch (error) {
      fill(at('page'), h('p', { class: 'trouble', role: 'alert' }, `The console failed to start. Retrying: ${error.message}`));
    }
    await pause(RETRY_MS);
  }
}

onUnauthorized(() => {
  if (!hasToken()) return;
  sign('');
  notify('The token is invalid or has expired.', true);
  running?.abort();
  askForToken();
});
addEventListener('hashchange', () => {
  // A new `phalanx console` URL was opened in a tab that had an old one.
  if (location.hash.startsWith('#key=')) arrive();
  // Other fragments are anchors within the current page.
  else if (location.hash.startsWith('#/') && isInCluster) show();
});
addEventListener('keydown', (event) => {
  if (!isInCluster || !isSearchKey(event)) return;
  event.preventDefault();
  // `hashchange` would come too late for the next key.
  if (!at('search')) {
    history.pushState(null, '', '#/search');
    show();
  }
  at('search').focus();
  at('search').select();
});
matchMedia('(prefers-color-scheme: dark)').addEventListener('change', tellColours);
paint(localStorage.getItem('phalanx-theme') ?? '');
await arrive();

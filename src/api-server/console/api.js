// Requests to the ordinary API with the user's token. The token lives only in this console's tabs, so there is no
// cookie for other sites to abuse.

import { tunnel } from "./tunnel.js";

/** The cluster of this page, or null. It is part of the URL, so it never changes while the page lives. */
export const context = globalThis.location?.protocol === 'http:'
  ? new URLSearchParams(location.search).get('context')
  : null;

const TOKEN = 'phalanx-token';
const NAMESPACE = context === null ? 'phalanx-namespace' : `phalanx-namespace/${context}`;
const TABLE = 'application/json;as=Table;v=v1;g=meta.k8s.io,application/json';
const ANSWER = 'answer.phalanx';
const REQUESTS = 'requests.phalanx';
const SOCKET_CONTEXT = 'context.phalanx.';
const SOCKET_TOKEN = 'base64url.bearer.authorization.k8s.io.';
const VISITOR = 'phalanx-visitor';
const TABS = 'phalanx-console';
const LEND_MS = 300;

/** An error response: a `metav1.Status`, or any other failed response. */
export class ApiError extends Error {
  constructor(code, status) {
    super(status?.message || `the server returned status ${code}`);
    this.code = code;
    this.reason = status?.reason ?? '';
    this.causes = status?.details?.causes ?? [];
  }
}

export const accept = { json: 'application/json', table: TABLE };

/** @type {(error?: {code?: number} | null) => boolean} */
export const isForbidden = (error) => error?.code === 403;
/** @type {(error: {code?: number}) => boolean} Whether the same request may soon succeed. */
export const isPassing = ({ code }) => !code || code === 429 || code >= 500;

let unauthorized = () => {};

/** Registers a listener that is called when the server rejects the token. */
export function onUnauthorized(listener) {
  unauthorized = listener;
}

/** The maximum number of attempts, and the amount by which the delay grows after each. */
const TRIES_MAX = 4;
const PAUSE_MS = 100;

/** The name of the server, for error messages. */
const server = () => (location.protocol === 'http:' ? 'phalanx console' : 'the server');

/** The paths that concern `phalanx console` itself, and not one of its clusters. */
const OWN = ['/console/session', '/console/contexts', '/console/health'];
const toContext = tunnel(() => socket('/', REQUESTS));
const isTunneled = (path) => context !== null && !OWN.includes(path);
const send = (path, options) => (isTunneled(path) ? toContext(path, options) : fetch(path, options));

/**
 * Fetches `path` and returns the result of `read(response)`, retrying on network errors. Browsers abort requests when a
 * network interface appears or disappears, which happens for every pod on a machine that runs a cluster. Use this only
 * for idempotent requests.
 */
export async function fetchWithRetry(path, options, read) {
  for (let tries = 1; ; tries += 1) {
    try {
      return await read(await send(path, options));
    } catch (error) {
      // Any other error is a response or a cancellation.
      if (!(error instanceof TypeError)) throw error;
      if (tries === TRIES_MAX) throw new Error(`${server()} is not responding`, { cause: error });
    }
    await new Promise((resolve) => setTimeout(resolve, tries * PAUSE_MS));
  }
}

/** Signs in with the one-time key that `phalanx console` puts in the URL fragment, or else with another tab's token. */
export async function begin() {
  const key = /^#key=([0-9a-f]+)$/.exec(location.hash)?.[1];
  if (key) {
    const request = { method: 'POST', body: JSON.stringify({ key, visitor: visitor() }) };
    const session = await fetchWithRetry('/console/session', request, (answer) => (answer.ok ? answer.json() : null));
    if (session) take(session);
    // Keep the key out of the history and bookmarks. Up to this point a reload still needs it.
    history.replaceState(null, '', '#/wall');
  }
  // On the API server's origin, pods can serve pages too, and those must not be able to request the token.
  if (location.protocol === 'http:') await borrow();
}

/** A secret of this tab. It lets the tab reuse the one-time key if the response was lost. */
function visitor() {
  const word = sessionStorage.getItem(VISITOR) ?? crypto.randomUUID();
  sessionStorage.setItem(VISITOR, word);
  return word;
}

let home = 'default';
let tabs = null;

function take(session) {
  sign(session.token);
  home = session.namespace;
}

/** Shares the token among the tabs of one `phalanx console`, so that links open in new tabs. */
async function borrow() {
  let done = () => {};
  tabs ??= new BroadcastChannel(TABS);
  tabs.onmessage = ({ data }) => {
    if (data === 'token?') {
      if (hasToken()) tabs.postMessage({ token: sessionStorage.getItem(TOKEN), namespace: home });
    } else if (!hasToken()) {
      take(data);
      done();
    }
  };
  if (hasToken()) return;
  tabs.postMessage('token?');
  await new Promise((resolve) => {
    done = resolve;
    setTimeout(resolve, LEND_MS);
  });
  // On a busy machine, the token may arrive after the page has given up.
  done = () => location.reload();
}

/** The contexts of `phalanx console`. There are none if it shows one cluster, or if an API server serves the pages. */
export async function getContexts() {
  if (location.protocol !== 'http:') return [];
  const { contexts = [] } = await get('/console/contexts').catch((error) => {
    // `kubectl proxy` serves the pages of an API server over HTTP.
    if (error.code === 404) return {};
    throw error;
  });
  home = contexts.find(({ name }) => name === context)?.namespace ?? home;
  return contexts;
}

/** The same list with the last known health. It never waits for a cluster. */
export const getHealth = async (signal) => (await get('/console/health', { signal })).contexts;

/** Sets the token for future requests. */
export function sign(token) {
  if (token) sessionStorage.setItem(TOKEN, token);
  else sessionStorage.removeItem(TOKEN);
}

export const hasToken = () => sessionStorage.getItem(TOKEN) !== null;

/** The namespace that is shown; empty for all. */
export const namespace = () => sessionStorage.getItem(NAMESPACE) ?? '';
export const isNamespaceChosen = () => sessionStorage.getItem(NAMESPACE) !== null;
/** The namespace of the kubeconfig. */
export const homeNamespace = () => home;
export const chooseNamespace = (name) => sessionStorage.setItem(NAMESPACE, name);

/** The authorization header. */
export function credentials() {
  const token = sessionStorage.getItem(TOKEN);
  return token ? { Authorization: `Bearer ${token}` } : {};
}

const json = (answer) => answer.json();

async function ask(method, path, { body, type, as = accept.json, signal, isRead = method === 'GET' } = {}, read = (answer) => answer) {
  const headers = { Accept: as, ...credentials() };
  if (body !== undefined) headers['Content-Type'] = type ?? accept.json;
  const request = { method, headers, body, signal, credentials: 'same-origin', cache: 'no-store' };
  const handle = async (answer) => {
    if (answer.ok) return read(answer);
    let status = null;
    try {
      status = await answer.json();
    } catch {
      // The body is not a Status, so report the status code alone.
    }
    // One cluster that rejects its credentials must not sign the user out of all.
    if (answer.status === 401 && !isTunneled(path)) unauthorized();
    throw new ApiError(answer.status, status);
  };
  if (isRead) return fetchWithRetry(path, request, handle);
  try {
    return await handle(await send(path, request));
  } catch (error) {
    if (!(error instanceof TypeError)) throw error;
    throw new Error('The connection was lost, and the request was not retried. Check whether it took effect.', { cause: error });
  }
}

export const get = (path, options) => ask('GET', path, options, json);
export const post = (path, object) => ask('POST', path, { body: object && JSON.stringify(object) }, json);
export const remove = (path, options) => ask('DELETE', path, { body: JSON.stringify(options) }, json);
/** Sends a merge patch (RFC 7386). */
export const patch = (path, change) => ask('PATCH', path, { body: JSON.stringify(change), type: 'application/merge-patch+json' }, json);

/**
 * Runs an operation that the command line has too, such as `apply`, with the user's permissions.
 * @type {(name: string, input: Record<string, unknown>, signal?: AbortSignal) => Promise<any>}
 */
export function operate(name, input, signal) {
  const isRead = ['show', 'rollout', 'revisions', 'drain-plan'].includes(name) || input.dryRun === true || (name === 'apply' && !input.seen);
  return ask('POST', `/phalanx/v1/operations/${name}`, { body: JSON.stringify(input), signal, isRead }, json);
}

/**
 * Yields the lines of a streaming response in batches. Calls `begun` when the response starts, if that can be detected.
 * A last line without an end may have been cut off, so it goes to `unended` instead.
 */
export async function* lines(path, { unended, ...options }) {
  let rest = '';
  // Over HTTP/1, a browser allows six connections to one origin across all tabs, so use WebSockets there.
  for await (const text of location.protocol === 'http:' ? messages(path, options) : pieces(path, options)) {
    const parts = (rest + text).split('\n');
    rest = parts.pop();
    if (parts.length > 0) yield parts;
  }
  if (rest) unended?.(rest);
}

async function* pieces(path, { begun = () => {}, ...options }) {
  const answer = await ask('GET', path, options);
  if (answer.status === 204) throw new Error('The pod has no log, because it is not scheduled yet.');
  begun();
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  try {
    for (;;) {
      const { done, value } = await reader.read();
      if (done) return;
      yield value;
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

/** Like `pieces`, but over a WebSocket to `phalanx console`. */
async function* messages(path, { signal }) {
  signal.throwIfAborted();
  const stream = socket(path, ANSWER);
  const decoder = new TextDecoder();
  const waiting = [];
  let [opened, ended, refused, wake] = [false, false, null, () => {}];
  const close = () => stream.close();
  signal.addEventListener('abort', close);
  stream.binaryType = 'arraybuffer';
  stream.onopen = () => { opened = true; };
  stream.onmessage = ({ data }) => {
    if (typeof data === 'string') refused = JSON.parse(data);
    else waiting.push(decoder.decode(data, { stream: true }));
    wake();
  };
  stream.onclose = () => {
    ended = true;
    wake();
  };
  try {
    for (;;) {
      while (waiting.length > 0) yield waiting.shift();
      signal.throwIfAborted();
      if (refused) throw new ApiError(refused.code, refused);
      if (ended && !opened) throw new Error(`${server()} is not responding`);
      if (ended) return;
      await new Promise((resolve) => { wake = resolve; });
    }
  } finally {
    signal.removeEventListener('abort', close);
    close();
  }
}

/** Opens a WebSocket, by default with Kubernetes' remote command protocol. */
export function socket(path, protocol = 'v5.channel.k8s.io') {
  const protocols = [protocol];
  const token = sessionStorage.getItem(TOKEN);
  if (token) protocols.push(SOCKET_TOKEN + btoa(token).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', ''));
  // A subprotocol name cannot contain parentheses.
  const name = encodeURIComponent(context).replaceAll('(', '%28').replaceAll(')', '%29');
  if (context !== null) protocols.push(SOCKET_CONTEXT + name);
  const url = new URL(path, location.href);
  url.protocol = location.protocol === 'https:' ? 'wss:' : 'ws:';
  return new WebSocket(url, protocols);
}

/** Builds `?a=b&c=d`, omitting empty values. */
export function query(parameters) {
  const known = Object.entries(parameters).filter(([, value]) => value !== '' && value !== null && value !== undefined && value !== false);
  return known.length === 0 ? '' : `?${new URLSearchParams(known)}`;
}

// ---- kinds -----------------------------------------------------------------------------------------------------------------------

let kinds = null;
let stale = [];

/** @type {() => string[]} The API groups whose server did not respond, so that `discover` may lack their kinds. */
export const staleGroups = () => stale;

/** All discovered kinds: {group, version, plural, kind, namespaced, verbs, shortNames, subresources}. */
export async function discover(again = false) {
  if (kinds && !again) return kinds;
  const as = 'application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList';
  const found = await Promise.all(['/api', '/apis'].map((path) => get(path, { as })));
  const all = new Map();
  stale = [];
  for (const group of found.flatMap((list) => list.items ?? [])) {
    const name = group.metadata?.name ?? '';
    if (group.versions?.some(({ freshness }) => freshness === 'Stale')) stale.push(name);
    for (const version of group.versions ?? []) {
      for (const resource of version.resources ?? []) {
        // The version that the server prefers comes first.
        if (all.has(`${name}/${resource.resource}`)) continue;
        all.set(`${name}/${resource.resource}`, {
          group: name,
          version: version.version,
          plural: resource.resource,
          kind: resource.responseKind?.kind ?? resource.resource,
          namespaced: resource.scope === 'Namespaced',
          verbs: resource.verbs ?? [],
          shortNames: resource.shortNames ?? [],
          subresources: (resource.subresources ?? []).map((sub) => sub.subresource),
        });
      }
    }
  }
  kinds = [...all.values()];
  return kinds;
}

/** Finds a kind by group and name. Repeats discovery once if it is unknown. */
export async function kindOf(group, name) {
  const find = (all) => all.find((kind) => kind.group === group && (kind.plural === name || kind.kind === name));
  return find(await discover()) ?? find(await discover(true));
}

/** The path of a kind's objects, or of one of them. */
export function pathOf(kind, space, name) {
  const root = kind.group ? `/apis/${kind.group}/${kind.version}` : `/api/${kind.version}`;
  const place = kind.namespaced && space ? `/namespaces/${encodeURIComponent(space)}` : '';
  return `${root}${place}/${kind.plural}${name ? `/${encodeURIComponent(name)}` : ''}`;
}

/** The console's page of an object. */
export function pageOf(kind, space, name) {
  return `#/object/${[kind.group || 'core', kind.plural, space || '-', name].map(encodeURIComponent).join('/')}`;
}

/** @type {(kind: {group: string, plural: string}) => string} The console's page of a kind's objects. */
export const listPageOf = ({ group, plural }) => `#/list/${encodeURIComponent(group || 'core')}/${encodeURIComponent(plural)}`;

export const POD = { group: '', version: 'v1', plural: 'pods', kind: 'Pod', namespaced: true };
export const SERVICE = { group: '', version: 'v1', plural: 'services', kind: 'Service', namespaced: true };
export const NODE = { group: '', version: 'v1', plural: 'nodes', kind: 'Node', namespaced: false };

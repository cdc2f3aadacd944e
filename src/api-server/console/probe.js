// Sends ten requests a second to the selected Service, to show how many fail during a machine failure.

import { ApiError, credentials, fetchWithRetry, isForbidden, namespace, pathOf, SERVICE } from "./api.js";
import { fill, h, text } from "./dom.js";
import { mirror } from "./live.js";
import { report } from "./slot.js";

const PERIOD_MS = 100;
/** The maximum number of requests in flight. Browsers limit the connections to one origin. */
const UNDER_WAY_MAX = 2;
const DEADLINE_MS = 2_000;
const SECOND_MS = 1_000;
/** The number of requests recorded: ten minutes' worth. */
const KEPT = 6_000;
/** Marks a Service that forwards every port. If it has no port to list, it lists the placeholder. */
const ALL_PORTS = 'phalanx.dev/all-ports';
const PLACEHOLDER_PORT = 1;

/** @type {(service: {metadata: object, spec: object}) => {port: number}[]} The ports that can be probed. */
export function portsOf({ metadata, spec }) {
  const isPlaceholder = ({ port }) => port === PLACEHOLDER_PORT && metadata.annotations?.[ALL_PORTS] === 'true';
  return (spec.ports ?? []).filter((port) => (port.protocol ?? 'TCP') === 'TCP' && !isPlaceholder(port));
}

/**
 * Returns `element`, the Service selector with its statistics, and `between(from, to)`, which counts the requests
 * started in that interval and how many of them failed. `span()` is the interval of all requests, and `isOn()` whether
 * a Service is selected. Stops when the signal is aborted.
 */
export function probe(signal) {
  const asked = [];
  // The numbers change ten times a second, so screen readers must not announce them.
  const stats = h('output', { 'aria-live': 'off' });
  const choice = h('select', { 'aria-label': 'Service to probe',
    title: 'Sends ten requests a second, to show how many fail when a machine goes down', onchange: begin },
    h('option', { value: '' }, 'Probe a Service: none'));
  const note = h('span', { hidden: true });
  let round = new AbortController();
  let offered = '';

  function offer({ items, error }) {
    // The wall has its own note for a broken watch.
    report(note, isForbidden(error) ? error : null);
    choice.hidden = isForbidden(error);
    const options = (items ?? []).flatMap(({ metadata, spec }) => portsOf({ metadata, spec })
      .map((port) => [`${pathOf(SERVICE, metadata.namespace)}/${metadata.name}:${port.port}/proxy/`,
        `${metadata.namespace}/${metadata.name}:${port.port}`]));
    // Do not disturb an open dropdown if nothing changed.
    if (offered === options.join()) return;
    offered = options.join();
    const kept = choice.value;
    fill(choice, h('option', { value: '' }, 'Probe a Service: none'), options.map(([value, title]) => h('option', { value }, title)));
    choice.value = kept;
  }

  function refuse(error) {
    asked.length = 0;
    choice.value = '';
    begin();
    report(stats, error);
  }

  function begin() {
    round.abort();
    round = new AbortController();
    const { signal: ended } = round;
    const path = choice.value;
    text(stats, '');
    stats.className = '';
    if (!path) return;
    const answers = [];
    let [underWay, failed, all] = [0, 0, 0];
    const timer = setInterval(async () => {
      if (signal.aborted || ended.aborted) {
        clearInterval(timer);
        return;
      }
      const now = performance.now();
      while (answers[0] < now - SECOND_MS) answers.shift();
      text(stats, ` ${answers.length} responses a second, ${failed} of ${all} failed`);
      stats.className = failed > 0 ? 'trouble' : '';
      if (underWay >= UNDER_WAY_MAX || document.hidden) return;
      underWay += 1;
      all += 1;
      const request = { at: now, isLost: false };
      asked.push(request);
      if (asked.length > KEPT) asked.shift();
      const lose = () => {
        failed += 1;
        request.isLost = true;
      };
      try {
        const options = { headers: credentials(), cache: 'no-store', signal: AbortSignal.timeout(DEADLINE_MS) };
        // Retry requests that the browser aborted: they are not failures of the Service.
        const status = await fetchWithRetry(path, options, async (answer) => {
          const body = await answer.text();
          // This refusal is that of the API server, so it says nothing about the Service.
          if (answer.status === 403 && body.includes('services/proxy')) throw new ApiError(403, JSON.parse(body));
          return answer.status;
        });
        if (status < 500) answers.push(performance.now());
        else lose();
      } catch (error) {
        if (isForbidden(error)) refuse(error);
        else lose();
      } finally {
        underWay -= 1;
      }
    }, PERIOD_MS);
  }

  mirror(pathOf(SERVICE, namespace()), { signal }, offer);
  return {
    element: h('span', { class: 'probe' }, choice, stats, note),
    isOn: () => Boolean(choice.value),
    span: () => [asked[0]?.at ?? Infinity, performance.now()],
    between(from, to) {
      const then = asked.filter(({ at }) => at >= from && at <= to);
      return { all: then.length, failed: then.filter(({ isLost }) => isLost).length };
    },
  };
}

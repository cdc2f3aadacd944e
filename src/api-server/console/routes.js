// The routes of an Ingress, and the URLs at which a browser reaches them. Pure.

/** @typedef {{service?: {name: string, port?: {number?: number, name?: string}}, resource?: {kind: string, name: string}}} Backend */
/** @typedef {{ip?: string, hostname?: string, ports?: {port: number}[]}} Address */
/** @typedef {{label: string, url: URL | null, match: string, backend: Backend}} Route */

const NGINX = 'nginx.ingress.kubernetes.io/';
const PATTERN_MARKS = /[\\^$*+?()[\]{}|]/;
/** A DNS name, an IPv4 address, or an IPv6 address in brackets. */
const HOST = /^([a-z0-9.-]+|\[[0-9a-f:]+\])$/;
const DEFAULT_PORTS = { http: 80, https: 443 };

/**
 * Lists the routes. One has no URL if it stands for many, or if the Ingress has no address and thus no known port.
 * @param {Record<string, any>} ingress
 * @returns {Route[]}
 */
export function routesOf({ metadata, spec = {}, status }) {
  const address = status?.loadBalancer?.ingress?.[0];
  const ownHost = address?.ip?.includes(':') ? `[${address.ip}]` : address?.ip ?? address?.hostname;
  const annotations = metadata.annotations ?? {};
  const hasPatterns = annotations[`${NGINX}use-regex`] === 'true' || `${NGINX}rewrite-target` in annotations;

  const rules = spec.rules ?? [];
  const paths = rules.flatMap(({ host, http }) => (http?.paths ?? []).map((path) => ({ ...path, host })));
  if (spec.defaultBackend) {
    const hosts = new Set(rules.length > 0 ? rules.map(({ host }) => host) : ['']);
    for (const host of hosts) paths.push({ host, pathType: 'Default', backend: spec.defaultBackend });
  }

  return paths.map(({ host, path = '/', pathType, backend }) => {
    const scheme = hasTls(spec.tls ?? [], host ?? '') ? 'https' : 'http';
    const name = host || ownHost || '*';
    const port = portsOf(address)[scheme];
    const origin = `${scheme}://${name}${port === DEFAULT_PORTS[scheme] ? '' : `:${port}`}`;

    const mayBePattern = pathType === 'ImplementationSpecific' || (pathType === 'Prefix' && hasPatterns);
    const isPattern = mayBePattern && PATTERN_MARKS.test(path);
    const url = address && !isPattern ? urlOf(origin, name, path) : null;
    return { label: origin + path, url, match: isPattern ? 'Pattern' : pathType, backend };
  });
}

/**
 * An entry without hosts applies to all hosts, and a wildcard matches one label.
 * @param {{hosts?: string[]}[]} entries
 * @param {string} host
 * @returns {boolean}
 */
function hasTls(entries, host) {
  const wildcard = host.replace(/^[^.]+/, '*');
  return entries.some(({ hosts }) => !hosts?.length || hosts.includes(host) || hosts.includes(wildcard));
}

/**
 * The built-in controller reports its HTTP port and then its HTTPS port. Others may use any order.
 * @param {Address | undefined} address
 * @returns {{http: number, https: number}}
 */
function portsOf(address) {
  if (address?.ports?.length !== 2) return DEFAULT_PORTS;

  const [http, https] = address.ports.map(({ port }) => Number(port));
  return http === DEFAULT_PORTS.https || https === DEFAULT_PORTS.http ? DEFAULT_PORTS : { http, https };
}

/**
 * Returns null if a browser would go to another place than the host and the path name.
 * @param {string} origin
 * @param {string} host
 * @param {string} path
 * @returns {URL | null}
 */
function urlOf(origin, host, path) {
  if (!HOST.test(host) || !URL.canParse(origin) || path.includes('\\')) return null;

  const url = new URL(origin);
  // The setter escapes `?` and `#`, and cannot change the host.
  url.pathname = path;
  return url.hostname === host ? url : null;
}

// A `fetch` that sends all requests over one WebSocket to `phalanx console`. Browsers allow six HTTP connections per
// address across all tabs, so requests to a hanging cluster would block those to all others.

/** Returns the function. `open` opens the socket, which is replaced when it closes. */
export function tunnel(open) {
  let link = null;
  let last = 0;

  function connect() {
    const socket = open();
    const waiting = new Map();
    const opened = new Promise((resolve) => { socket.onopen = resolve; });
    socket.onmessage = ({ data }) => {
      const { id, status, body } = JSON.parse(data);
      waiting.get(id)?.resolve(new Response(body || null, { status }));
    };
    socket.onclose = () => {
      link = null;
      // `fetch` reports a lost connection with this type.
      for (const { reject } of waiting.values()) reject(new TypeError('the connection was lost'));
    };
    return { socket, waiting, opened };
  }

  return async (path, { method = 'GET', headers, body, signal } = {}) => {
    signal?.throwIfAborted();
    link ??= connect();
    last += 1;
    const [id, { socket, waiting, opened }] = [last, link];
    const abort = () => waiting.get(id).reject(signal.reason);
    try {
      return await new Promise((resolve, reject) => {
        waiting.set(id, { resolve, reject });
        signal?.addEventListener('abort', abort);
        opened.then(() => waiting.has(id) && socket.send(JSON.stringify({ id, method, path, headers, body })));
      });
    } finally {
      signal?.removeEventListener('abort', abort);
      waiting.delete(id);
    }
  };
}

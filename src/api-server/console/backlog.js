// Bounds the output that waits for a terminal. A browser cannot pause a WebSocket, so if a program writes faster than
// the terminal reads, the oldest output is dropped and the gap is marked. Pure.

/** Several times what the scrollback holds, so that a gap has usually scrolled out of it. */
export const BACKLOG_BYTES_MAX = 1024 * 1024;
/** The approximate memory of a message, apart from its content. */
const MESSAGE_BYTES = 256;
/** Starts with CAN, which ends an escape sequence that the gap has cut. */
export const GAP = '\u0018\u001b[m\r\n[Some output was skipped, because it arrived too fast.]\r\n';

/** Returns a function that queues bytes for `write(data, done)`, which calls `done` once it has processed the data. */
export function backlog(write) {
  let waiting = [];
  let size = 0;
  let hasGap = false;
  let isWriting = false;

  function flush() {
    const batch = hasGap ? [GAP, ...waiting] : waiting;
    waiting = [];
    size = 0;
    hasGap = false;
    isWriting = batch.length > 0;
    for (const [at, data] of batch.entries()) write(data, at === batch.length - 1 ? flush : undefined);
  }

  return (bytes) => {
    waiting.push(bytes);
    size += bytes.length + MESSAGE_BYTES;
    while (size > BACKLOG_BYTES_MAX && waiting.length > 1) {
      size -= waiting.shift().length + MESSAGE_BYTES;
      hasGap = true;
    }
    if (!isWriting) flush();
  };
}

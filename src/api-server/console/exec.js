// Runs commands in a container, with plain output or in a terminal. Can add an ephemeral container to a pod that has no
// shell.

import { get, patch, socket } from "./api.js";
import { containersOf } from "./cells.js";
import { act, fill, h } from "./dom.js";
import { containerChooser } from "./logs.js";
import { screen } from "./screen.js";
import { loadXterm } from "./xterm.js";

/** Channels of Kubernetes' remote command protocol. */
const STDIN = 0;
const STATUS = 3;
const RESIZE = 4;
const STREAMS = { 1: 'stdout', 2: 'stderr' };
/** The maximum output that is kept, in characters. */
const KEPT = 200_000;
/** The maximum message size in bytes. Long pastes are split. */
const MESSAGE_BYTES_MAX = 64 * 1024;
/** Starts bash if it exists, else sh, with a 256-color terminal type. */
const SHELL = 'command -v bash >/dev/null && exec bash; exec sh';
const COLOURS = 'export TERM=xterm-256color; ';
const DEBUG_IMAGE = 'busybox';

/** Describes how a command ended, from its `Status`. */
function endOf(content) {
  const status = JSON.parse(new TextDecoder().decode(content));
  const code = status.details?.causes?.find((cause) => cause.reason === 'ExitCode')?.message;
  return status.status === 'Success' ? 'Done.' : code ? `The command exited with code ${code}.` : status.message;
}

/**
 * Finds out why a connection failed. Browsers hide the response to a rejected WebSocket, so this repeats the request
 * over plain HTTP.
 */
async function obstacle(path) {
  try {
    await get(path);
  } catch (error) {
    if (!error.message.includes('Upgrade request required')) return error.message;
  }
  return 'The connection failed. Does the container have a shell?';
}

/** Opens the stream. `received` is called with a channel number and bytes, and `ended` with a final message. */
function connect(path, parameters, { opened = () => {}, received, ended }) {
  const address = `${path}?${new URLSearchParams(parameters)}`;
  const link = socket(address);
  let [isOpen, end] = [false, 'The connection was closed.'];
  link.binaryType = 'arraybuffer';
  link.onopen = () => {
    isOpen = true;
    opened();
  };
  link.onmessage = ({ data }) => {
    const bytes = new Uint8Array(data);
    if (bytes[0] === STATUS) end = endOf(bytes.subarray(1));
    else received(bytes[0], bytes.subarray(1));
  };
  link.onclose = async () => ended(isOpen ? end : await obstacle(address));
  return link;
}

/** Sends bytes on a channel, if the connection is still open. */
function send(link, channel, bytes) {
  if (link.readyState !== WebSocket.OPEN) return;
  for (let from = 0; from < bytes.length; from += MESSAGE_BYTES_MAX - 1) {
    const piece = bytes.subarray(from, from + MESSAGE_BYTES_MAX - 1);
    const message = new Uint8Array(piece.length + 1);
    message[0] = channel;
    message.set(piece, 1);
    link.send(message);
  }
}

/** Starts an ephemeral container that shares the process namespace of `target`. Resolves to its name once it is running. */
async function helper(subject, image, target, signal) {
  const { ephemeralContainers: all = [], containers } = subject.object.spec;
  const name = `debugger-${all.length + 1}`;
  const isOrdinary = containers.some((one) => one.name === target);
  const container = { name, image, stdin: true, tty: true, targetContainerName: isOrdinary ? target : undefined };
  await patch(`${subject.path}/ephemeralcontainers`, { spec: { ephemeralContainers: [...all, container] } });

  return new Promise((resolve, reject) => subject.each(signal, ({ status }) => {
    const { running, terminated, waiting } = status.ephemeralContainerStatuses?.find((one) => one.name === name)?.state ?? {};
    if (running) resolve(name);
    if (terminated) reject(new Error(`${name} exited immediately: ${terminated.message || terminated.reason}`));
    if (/^(Err|Invalid)|Error$|BackOff$/.test(waiting?.reason ?? '')) reject(new Error(waiting.message || waiting.reason));
  }));
}

/** The card for running commands in a pod's containers. */
export function exec(subject, signal) {
  const { path } = subject;
  const container = containerChooser(subject, signal, { 'aria-label': 'Container for the command' });
  const line = h('input', { class: 'command', 'aria-label': 'Command', placeholder: 'ls -l /', autocomplete: 'off', spellcheck: 'false',
    required: true });
  const stop = h('button', { type: 'button', hidden: true, onclick: () => running?.close() }, 'Disconnect');
  const output = h('pre', { class: 'logs', tabindex: 0, 'aria-label': 'Output of the command', 'aria-live': 'polite' });
  const place = h('div');
  const image = h('input', { class: 'command', 'aria-label': 'Image', value: DEBUG_IMAGE, autocomplete: 'off', spellcheck: 'false' });
  let running = null;
  /** Disposes of the terminal, which stays on the page after its program has ended. */
  let shown = new AbortController();
  const buttons = [
    h('button', null, 'Run'),
    h('button', { type: 'button', title: 'Runs the command in a terminal, or a shell if the command is empty', onclick: () => open(false) }, 'Open a terminal'),
    h('button', { type: 'button', title: 'Attaches to the main process of the container', onclick: () => open(true) }, 'Attach'),
  ];
  signal.addEventListener('abort', () => {
    running?.close();
    clear();
  });

  function clear() {
    shown.abort();
    shown = new AbortController();
    fill(place);
    fill(output);
  }

  /** Only one connection is active at a time. The end of an earlier one is ignored. */
  function use(link) {
    running?.close();
    running = link;
    mark();
  }

  function finish(link) {
    if (running === link) running = null;
    mark();
  }

  function mark() {
    for (const button of buttons) button.disabled = running !== null;
    stop.hidden = running === null;
  }

  function run(event) {
    event.preventDefault();
    const parameters = [['container', container.value], ['stdout', 'true'], ['stderr', 'true'],
      ...['sh', '-c', line.value].map((word) => ['command', word])];
    clear();
    fill(output, h('div', { class: 'hint' }, `$ ${line.value}`));
    const decoders = { 1: new TextDecoder(), 2: new TextDecoder() };
    let size = 0;
    const link = connect(`${path}/exec`, parameters, {
      received(channel, content) {
        if (!(channel in STREAMS) || size >= KEPT) return;
        size += content.length;
        output.append(h('span', { class: STREAMS[channel] }, decoders[channel].decode(content, { stream: true })));
        if (size >= KEPT) output.append(h('div', { class: 'hint' }, 'Output truncated.'));
        output.scrollTop = output.scrollHeight;
      },
      ended(end) {
        finish(link);
        output.append(h('div', { class: 'hint' }, end));
        output.scrollTop = output.scrollHeight;
      },
    });
    use(link);
  }

  /** Returns xterm.js, or null if the user has disconnected or left before it arrived. */
  async function load(state) {
    const loading = { close() {
      clear();
      finish(loading);
    } };
    use(loading);
    clear();
    fill(place, fill(state, 'Loading the terminal.'));
    const library = await loadXterm(shown.signal, (error) => fill(state, `The terminal failed to load. Retrying: ${error.message}`));
    finish(loading);
    return library;
  }

  async function open(isAttached) {
    const { tty, stdin } = isAttached ? containersOf(subject.object).find(({ name }) => name === container.value) : { tty: true, stdin: true };
    const command = isAttached ? [] : ['sh', '-c', COLOURS + (line.value || SHELL)];
    // Without a TTY, only output is attached.
    const streams = tty ? ['tty', 'stdout', stdin && 'stdin'].filter(Boolean) : ['stdout', 'stderr'];
    const parameters = [['container', container.value], ...streams.map((name) => [name, 'true']), ...command.map((word) => ['command', word])];
    const state = h('p', { class: 'hint', role: 'status' });
    const library = await load(state);
    if (library === null) return;

    function resize() {
      const { columns, rows } = terminal.size();
      if (tty) send(link, RESIZE, new TextEncoder().encode(JSON.stringify({ Width: columns, Height: rows })));
    }
    const terminal = screen(library, place, { tty, send: (bytes) => tty && stdin && send(link, STDIN, bytes), sized: resize }, shown.signal);
    place.append(fill(state, isAttached && tty && 'If you do not see a prompt, press Enter.'));

    const talk = new AbortController();
    // Control-W deletes a word in a shell but closes a browser tab, so ask before leaving.
    addEventListener('beforeunload', (event) => event.preventDefault(), { signal: talk.signal });
    const link = connect(`${path}/${isAttached ? 'attach' : 'exec'}`, parameters, {
      // Send the size at once, so that the program starts with the right one.
      opened: resize,
      received: (channel, content) => channel in STREAMS && terminal.write(content),
      ended(end) {
        talk.abort();
        finish(link);
        fill(state, end);
      },
    });
    use(link);
  }

  const start = act('Start and attach', async () => {
    container.value = await helper(subject, image.value.trim(), container.value, signal);
    await open(true);
  });
  return h('section', { class: 'card' }, h('h2', null, 'Run a command'),
    h('form', { class: 'row', onsubmit: run }, container, line, buttons, stop), output, place,
    h('details', null, h('summary', null, 'No shell in this container?'),
      h('div', { class: 'row' }, 'Add a debug container, which stays until the pod is deleted:', image, start)));
}

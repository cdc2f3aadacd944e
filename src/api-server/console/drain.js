// Drains a node: shows the plan, and then asks for one round after another, whichever page is open.

import { isPassing, operate } from "./api.js";
import { askToConfirm, h, notify, text } from "./dom.js";
import { pause } from "./live.js";

const ROUND_MS = 1_000;
/** @type {Set<string>} The nodes that this tab is draining. */
const draining = new Set();

/** @type {(node: string) => Promise<void>} Resolves once the drain has begun or was declined. */
export async function drain(node) {
  if (draining.has(node)) throw new Error(`${node} is already being drained.`);
  const { evicted, staying, warnings, refusal } = await operate('drain-plan', { node });
  if (refusal) throw new Error(refusal);

  const risky = evicted.filter(({ losesData, isUnreplaced }) => losesData || isUnreplaced);
  const item = ({ namespace, name, losesData, isUnreplaced }) => h('li', { class: (losesData || isUnreplaced) && 'trouble' },
    `${namespace}/${name}`, losesData && ' loses its emptyDir data', losesData && isUnreplaced && ', and', isUnreplaced && ' will not be replaced');
  const plan = [
    h('ul', { class: 'plan', tabindex: 0 }, [...new Set([...risky, ...evicted])].map(item)),
    warnings.map((warning) => h('p', { class: 'trouble' }, warning)),
    h('p', { class: 'hint' }, staying.length > 0 && `DaemonSet and static pods stay: ${staying.length}. `, 'Keep this tab open until the drain ends.'),
  ];
  const question = `Cordon ${node} and evict ${evicted.length} ${evicted.length === 1 ? 'pod' : 'pods'}?`;
  if (await askToConfirm(question, 'Evict', plan)) run(node, risky.map(({ uid }) => uid));
}

/** @type {(node: string, confirmed: string[]) => Promise<void>} */
async function run(node, confirmed) {
  const cancel = new AbortController();
  const progress = h('span', { role: 'status' }, `Draining ${node}.`);
  const line = h('p', { class: 'row' }, progress, h('button', { type: 'button', onclick: () => cancel.abort() }, 'Cancel the drain'));
  document.getElementById('drains').append(line);
  draining.add(node);
  // A reload or another cluster would end the drain too.
  addEventListener('beforeunload', (event) => event.preventDefault(), { signal: cancel.signal });

  try {
    for (let round = {}; ;) {
      cancel.signal.throwIfAborted();
      round = await operate('drain', { node, confirmed, left: round.left }, cancel.signal).catch((error) => {
        // The first round is not repeated, because it would undo an uncordon.
        if (!round.left || cancel.signal.aborted || !isPassing(error)) throw error;
        return { ...round, message: `Retrying: ${error.message}` };
      });
      const { state, left, message } = round;
      if (state !== 'draining') {
        notify(message, message.includes('Warning'));
        return;
      }
      text(progress, `Draining ${node}. Pods left: ${left.length}. ${message}`);
      await pause(ROUND_MS, cancel.signal);
    }
  } catch (error) {
    if (cancel.signal.aborted) notify(`The drain of ${node} was cancelled. Uncordon the node to schedule pods on it again.`);
    else notify(`The drain of ${node} failed: ${error.message}`, true);
  } finally {
    cancel.abort();
    draining.delete(node);
    line.remove();
  }
}

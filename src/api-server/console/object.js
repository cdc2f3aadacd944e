// The page of one object, which follows a watch.

import { actions, scale } from "./actions.js";
import { get, isForbidden, kindOf, NODE, pageOf, pathOf } from "./api.js";
import { containersOf } from "./cells.js";
import { details } from "./details.js";
import { ago, definitions, fill, h, rowsOf, text } from "./dom.js";
import { yaml } from "./edit.js";
import { exec } from "./exec.js";
import { mirror } from "./live.js";
import { allLogs, logs } from "./logs.js";
import { eventsOf, podSelectorOf, related } from "./related.js";
import { canRollOut, revisions, rollout } from "./rollout.js";
import { noteOf, report, slot } from "./slot.js";
import { Subject } from "./subject.js";
import { treePageOf } from "./tree_table.js";
import { usageOf } from "./usage.js";
import { versions } from "./versions.js";

/** How often problems are fetched for an unchanged object. Their cause may be another object. */
const PROBLEMS_MS = 10_000;
const PAST_SHOWN = 5;

export async function object(place, signal, group, plural, space, name) {
  const kind = await kindOf(group === 'core' ? '' : group, plural);
  if (!kind || !name) throw new Error(`the cluster serves no ${plural} of ${group}`);
  const namespace = space === '-' ? '' : space;
  const subject = new Subject(kind, namespace, name);

  const buttons = h('div', { class: 'row' });
  const note = noteOf();
  const fate = h('p', { class: 'trouble', role: 'alert', hidden: true });
  const body = h('div', { class: 'stack' });
  fill(place, h('div', { class: 'row' }, h('h1', null, h('small', null, `${kind.kind} ${namespace && `${namespace}/`}`), name), buttons),
    note, fate, body);

  let round = new AbortController();
  let built = '';
  let isReplaced = false;
  /** An edit outlives the other cards, so that its text is not lost. */
  let source = null;

  /** Builds the buttons and cards anew if `key` has changed. */
  function build(key, make) {
    if (key === built) return;
    built = key;
    round.abort();
    round = new AbortController();
    const [controls, content] = make(AbortSignal.any([signal, round.signal]));
    fill(buttons, controls);
    fill(body, content);
  }

  mirror(pathOf(kind, namespace), { name, signal, watches: kind.verbs.includes('watch') }, ({ items, error }) => {
    const [found] = items ?? [];
    const isGone = items?.length === 0;
    report(note, error);
    buttons.hidden = isGone;
    body.classList.toggle('gone', isGone);

    if (isForbidden(error)) {
      subject.object = null;
      build('forbidden', (until) => [kind.subresources.includes('scale') && scale(subject, until)]);
    } else if (found) {
      isReplaced ||= Boolean(subject.object) && subject.object.metadata.uid !== found.metadata.uid;
      subject.update(found);
      source ??= yaml(subject, signal);
      // The cards follow other objects, which these fields choose.
      const key = [found.metadata.uid, podSelectorOf(subject), found.spec?.volumeName, found.spec?.storageClassName].join();
      build(key, (until) => [actions(subject, until), cards(subject, until, source)]);
    }

    fate.hidden = !isGone && !isReplaced;
    if (isGone) text(fate, subject.object ? 'This object no longer exists.' : `${kind.kind} ${name} was not found.`);
    else text(fate, isReplaced ? 'This object was deleted and created again. The page shows the new one.' : '');
  });
}

/** @type {(subject: Subject, signal: AbortSignal, source: HTMLElement) => unknown[]} */
function cards(subject, signal, source) {
  const [facts, states] = [slot(), slot()];
  subject.each(signal, (known) => {
    facts.show(summary(subject.kind, known));
    states.show(known.status?.conditions?.length > 0 && conditions(known.status.conditions));
  });
  const selector = podSelectorOf(subject);

  return [
    subject.derive(slot('Problems'), PROBLEMS_MS, signal, () => problems(subject.path, signal)),
    details(subject, signal),
    canRollOut(subject) && rollout(subject, signal),
    facts.element,
    subject.is('', 'Pod') && [logs(subject, signal), exec(subject, signal)],
    usageOf(subject, signal),
    related(subject, signal),
    eventsOf(subject, signal),
    states.element,
    source,
    versions(subject, signal),
    canRollOut(subject) && revisions(subject, signal),
    selector ? allLogs(subject.namespace, selector, signal) : null,
  ];
}

/** @type {(path: string, signal: AbortSignal) => Promise<HTMLElement | null>} */
async function problems(path, signal) {
  // Only Phalanx has this route.
  const answer = await get(`/phalanx/v1/why${path}`, { signal }).catch((error) => (error.code === 404 ? null : Promise.reject(error)));
  if (!answer) return null;

  const { obstacles, well, past } = answer;
  const lines = (all) => all.length > 0 && h('ul', { class: 'evidence' }, all.map((line) => h('li', null, line)));
  return h('section', { class: obstacles.length > 0 ? 'card why problems' : 'card why' },
    obstacles.length > 0 && h('h2', null, 'Problems'),
    obstacles.map(({ says, evidence }) => [h('p', null, says), lines(evidence)]), well && h('p', null, well),
    lines(past.slice(-PAST_SHOWN).map(({ at, message }) => [ago(at), ` ago: ${message}`])));
}

function summary(kind, known) {
  const { metadata, spec = {}, status = {} } = known;
  const owner = metadata.ownerReferences?.find((owner) => owner.controller);
  const pairs = (map) => Object.entries(map ?? {}).map(([key, value]) => h('code', { class: 'pair' }, value === '' ? key : `${key}=${value}`));
  const rows = [
    metadata.deletionTimestamp && ['Being deleted',
      ['for ', ago(metadata.deletionTimestamp), metadata.finalizers?.length > 0 && `; waiting for ${metadata.finalizers.join(', ')}`]],
    ['Age', h('span', { title: metadata.creationTimestamp }, ago(metadata.creationTimestamp))],
    owner && ['Owner', ownerLink(owner, metadata.namespace)],
    kind.kind === 'Pod' && spec.nodeName && ['Node', h('a', { href: pageOf(NODE, '', spec.nodeName) }, spec.nodeName)],
    kind.kind === 'Pod' && spec.nodeName && ['Supervision',
      h('a', { href: treePageOf(spec.nodeName, `agent/pods/${metadata.namespace}_${metadata.name}`) }, 'Its branch of the tree')],
    kind.kind === 'Pod' && ['State', [status.phase, status.reason && `: ${status.reason}`, status.message && `: ${status.message}`]],
    spec.unschedulable && ['Scheduling', 'disabled (cordoned)'],
    kind.kind === 'Service' && !kind.group && ['DNS name', h('code', null, `${metadata.name}.${metadata.namespace}.svc`)],
    (status.podIP || spec.clusterIP) && ['Address', status.podIP || spec.clusterIP],
    kind.kind === 'Service' && spec.ports && ['Ports', spec.ports.map(portOf).join(', ')],
    Array.isArray(spec.template?.spec?.containers) && ['Images', spec.template.spec.containers.map(({ image }) => image).join(', ')],
    metadata.labels && ['Labels', pairs(metadata.labels)],
    kind.kind === 'Service' && ['Selector', spec.selector ? pairs(spec.selector) : 'none'],
  ];
  return [h('section', { class: 'card' }, definitions(rows)), kind.kind === 'Pod' && !kind.group && containers(known)];
}

const portOf = ({ port, targetPort, protocol = 'TCP' }) => `${port}${targetPort && targetPort !== port ? ` to ${targetPort}` : ''}/${protocol}`;

function ownerLink(owner, namespace) {
  const link = h('a', null, `${owner.kind} ${owner.name}`);
  const [group] = owner.apiVersion.includes('/') ? owner.apiVersion.split('/') : [''];
  kindOf(group, owner.kind).then((kind) => kind && link.setAttribute('href', pageOf(kind, kind.namespaced ? namespace : '', owner.name)), () => {});
  return link;
}

function containers(pod) {
  const stateOf = (state) => {
    if (state?.running) return ['running for ', ago(state.running.startedAt)];
    const ended = state?.terminated;
    if (ended) return ['ended ', ago(ended.finishedAt), ` ago: ${ended.reason ?? ''}, exit code ${ended.exitCode}`,
      ended.signal && `, signal ${ended.signal}`, ended.message && ` (${ended.message})`];
    return state?.waiting ? [state.waiting.reason, state.waiting.message && `: ${state.waiting.message}`] : 'not started';
  };
  const statuses = ['initContainerStatuses', 'containerStatuses', 'ephemeralContainerStatuses'].flatMap((list) => pod.status?.[list] ?? []);
  return rowsOf('Containers', ['Name', 'Ready', 'State', 'Restarts', 'Last state', 'Image'], containersOf(pod).map((container) => {
    const status = statuses.find((status) => status.name === container.name);
    const before = status?.lastState?.terminated;
    return [container.name, status?.ready ? 'yes' : 'no', stateOf(status?.state), status?.restartCount ?? 0,
      before ? stateOf({ terminated: before }) : '', container.image];
  }));
}

const conditions = (all) => rowsOf('Conditions', ['Type', 'Status', 'Since', 'Reason'], all.map((one) =>
  [one.type, one.status, one.lastTransitionTime ? ago(one.lastTransitionTime) : '', [one.reason, one.message && `: ${one.message}`]]),
{ style: 'stacked' });

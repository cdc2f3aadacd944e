// Text-level helpers for YAML as the server writes it. Pure. Only the server really parses YAML.

/** Removes `metadata.managedFields`. The server keeps that field if an update omits it. */
export function withoutManagedFields(text) {
  const kept = [];
  let top = '';
  let depth = null;
  for (const line of text.split('\n')) {
    const indent = line.length - line.trimStart().length;
    if (depth !== null && (line.trim() === '' || indent > depth || (indent === depth && line.trimStart().startsWith('-')))) continue;
    depth = null;
    if (indent === 0) top = line.split(':')[0];
    if (top === 'metadata' && indent > 0 && /^\s+managedFields:/.test(line)) {
      depth = indent;
      continue;
    }
    kept.push(line);
  }
  const cut = kept.join('\n');
  return cut.endsWith('\n') || !text.endsWith('\n') ? cut : `${cut}\n`;
}

/** The index of the `metadata.resourceVersion` line, or -1. */
function versionAt(lines) {
  const from = lines.findIndex((line) => line.startsWith('metadata:')) + 1;
  for (let at = from; from > 0 && /^ /.test(lines[at] ?? ''); at += 1) if (/^ {2}resourceVersion:/.test(lines[at])) return at;
  return -1;
}

/** Whether two versions of an object differ only in status and resourceVersion, which can change during an edit. */
export function sameButStatus(a, b) {
  const [first, second] = [a, b].map((text) => {
    const lines = text.split('\n');
    const version = versionAt(lines);
    let top = '';
    return lines.filter((line, at) => {
      if (/^[^ -]/.test(line)) top = line.split(':')[0];
      return top !== 'status' && at !== version;
    }).join('\n').trimEnd();
  });
  return first === second;
}

/** Copies the resourceVersion of `other` into `text`. */
export function withVersionOf(text, other) {
  const [lines, others] = [text.split('\n'), other.split('\n')];
  const [at, from] = [versionAt(lines), versionAt(others)];
  if (at >= 0 && from >= 0) lines[at] = others[from];
  return lines.join('\n');
}

/** A scalar value without its quotes and trailing comment. */
const plain = (value = '') => value.replace(/(^|\s+)#.*$/, '').trim().replace(/^(["'])(.*)\1$/, '$2');

/** Splits text into documents, each with its apiVersion, kind, name and namespace. Flow style is not supported. */
export function documents(text) {
  const all = text.split(/^---(?:[ \t].*)?$/m).filter((part) => /^\s*[^\s#]/m.test(part));
  return all.map((part) => {
    const found = { text: part, apiVersion: '', kind: '', name: '', namespace: '' };
    let [top, depth] = ['', 0];
    for (const line of part.split('\n')) {
      const [, indent, key, value] = /^( *)["']?(\w+)["']?:(?:\s+(.*))?$/.exec(line) ?? [];
      if (indent === '') {
        [top, depth] = [key, 0];
        if (['apiVersion', 'kind'].includes(key)) found[key] = plain(value);
      } else if (indent && top === 'metadata') {
        depth ||= indent.length;
        if (indent.length === depth && ['name', 'namespace'].includes(key)) found[key] = plain(value);
      }
    }
    return found;
  });
}

/**
 * Whether a document is a Compose file rather than a manifest.
 * @param {string} text
 * @returns {boolean}
 */
export function isCompose(text) {
  const keys = [...text.matchAll(/(?:^|[{,])([ \t]*)["']?(apiVersion|kind|services|include)["']?:/gm)];
  // Either format may contain the other, so the outermost keys decide.
  const top = keys.reduce((least, [, indent]) => Math.min(least, indent.length), Infinity);
  return keys.length > 0 && keys.every(([, indent, key]) => indent.length > top || ['services', 'include'].includes(key));
}

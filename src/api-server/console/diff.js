// A line-by-line diff. Pure.

/** Beyond this many comparisons the middle is shown as replaced whole. */
const COMPARISONS_MAX = 4_000_000;
/** Lines of context around a change. */
const AROUND = 3;

/** A list of `[sign, line]`; the sign is ' ', '-' or '+'. */
export function diff(before, after) {
  const a = before.split('\n');
  const b = after.split('\n');
  let start = 0;
  while (start < a.length && start < b.length && a[start] === b[start]) start += 1;
  let end = 0;
  while (end < a.length - start && end < b.length - start && a[a.length - 1 - end] === b[b.length - 1 - end]) end += 1;
  const same = (lines) => lines.map((line) => [' ', line]);
  const middle = between(a.slice(start, a.length - end), b.slice(start, b.length - end));
  return [...same(a.slice(0, start)), ...middle, ...same(a.slice(a.length - end))];
}

/** Diffs by the longest common subsequence. */
function between(a, b) {
  if (a.length * b.length > COMPARISONS_MAX) return [...a.map((line) => ['-', line]), ...b.map((line) => ['+', line])];
  const width = b.length + 1;
  const longest = new Uint32Array((a.length + 1) * width);
  for (let i = a.length - 1; i >= 0; i -= 1) {
    for (let j = b.length - 1; j >= 0; j -= 1) {
      longest[i * width + j] = a[i] === b[j]
        ? longest[(i + 1) * width + j + 1] + 1
        : Math.max(longest[(i + 1) * width + j], longest[i * width + j + 1]);
    }
  }
  const found = [];
  let [i, j] = [0, 0];
  while (i < a.length || j < b.length) {
    if (i < a.length && j < b.length && a[i] === b[j]) {
      found.push([' ', a[i]]);
      i += 1;
      j += 1;
    } else if (j >= b.length || (i < a.length && longest[(i + 1) * width + j] >= longest[i * width + j + 1])) {
      found.push(['-', a[i]]);
      i += 1;
    } else {
      found.push(['+', b[j]]);
      j += 1;
    }
  }
  return found;
}

/** Keeps only the changes and their context. `null` marks omitted lines. */
export function hunks(lines) {
  const near = new Set();
  lines.forEach(([sign], at) => {
    if (sign !== ' ') for (let i = at - AROUND; i <= at + AROUND; i += 1) near.add(i);
  });
  const found = [];
  lines.forEach((line, at) => {
    if (near.has(at)) found.push(line);
    else if (found.at(-1) !== null) found.push(null);
  });
  return found.length === 1 && found[0] === null ? [] : found;
}

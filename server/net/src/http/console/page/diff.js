// Compares two lists of lines. This file does not touch the DOM.

/** With more edits, the search would block the page. All lines between the outer changes count as replaced then. */
const EDITS_MAX = 1000;
/** Unchanged lines that are kept around a change. */
const CONTEXT = 4;

/** The lines of both lists in order, each `[mark, line]`. The mark is `-`, `+`, or a space for a line of both. */
export function diff(before, after) {
  let [head, tail] = [0, 0];
  const shorter = Math.min(before.length, after.length);
  while (head < shorter && before[head] === after[head]) head++;
  while (head + tail < shorter && before.at(-1 - tail) === after.at(-1 - tail)) tail++;
  const middle = (lines) => lines.slice(head, lines.length - tail);
  const [start, end] = [before.slice(0, head), before.slice(before.length - tail)];
  return marked(' ', start).concat(align(middle(before), middle(after)), marked(' ', end));
}

const marked = (mark, lines) => lines.map((line) => [mark, line]);

/**
 * Myers' algorithm. A path has passed `i` lines of `before` and `j` of `after`, and lies on the diagonal `i - j`. Each
 * round adds one edit, and keeps for each diagonal only the path that has come furthest. Equal lines cost nothing.
 */
function align(before, after) {
  const follow = (i, j, mark, previous) => {
    const first = i;
    for (; i < before.length && before[i] === after[j]; j++) i++;
    return { first, i, j, mark, previous };
  };
  let paths = [follow(0, 0)];
  for (let edits = 0; edits <= EDITS_MAX; edits++) {
    const whole = paths.find(({ i, j }) => i === before.length && j === after.length);
    if (whole) return linesOn(whole, before, after);
    paths = [...paths, undefined].map((above, index, all) => {
      const below = all[index - 1];
      return !above || below?.i >= above.i
        ? follow(below.i + 1, below.j, '-', below)
        : follow(above.i, above.j + 1, '+', above);
    });
  }
  return marked('-', before).concat(marked('+', after));
}

function linesOn(path, before, after) {
  const parts = [];
  for (let step = path; step; step = step.previous) {
    const { first, i, mark, previous } = step;
    parts.push(marked(' ', before.slice(first, i)));
    if (mark) parts.push([[mark, mark === '-' ? before[previous.i] : after[previous.j]]]);
  }
  return parts.reverse().flat();
}

/** Replaces each run of unchanged lines that are far from a change by `['…', count]`. */
export function folded(lines) {
  const result = [];
  lines.forEach((line, index) => {
    const isNear = lines.slice(Math.max(0, index - CONTEXT), index + CONTEXT + 1).some(([mark]) => mark !== ' ');
    if (isNear) result.push(line);
    else if (result.at(-1)?.[0] === '…') result.at(-1)[1]++;
    else result.push(['…', 1]);
  });
  return result;
}

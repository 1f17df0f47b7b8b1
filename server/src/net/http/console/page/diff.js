// Compares two lists of lines. Knows no page.

/** A larger comparison would block the page. Its middle part counts as replaced instead. */
const CELLS_MAX = 16_000_000;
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

/** Keeps a longest common subsequence. `common[at(i, j)]` is its length for the lines from `i` and from `j` on. */
function align(before, after) {
  const result = [];
  let [i, j] = [0, 0];
  if (before.length * after.length <= CELLS_MAX) {
    const at = (row, column) => row * (after.length + 1) + column;
    const common = new Uint16Array(at(before.length + 1, 0));
    for (let row = before.length - 1; row >= 0; row--) {
      for (let column = after.length - 1; column >= 0; column--) {
        common[at(row, column)] = before[row] === after[column]
          ? common[at(row + 1, column + 1)] + 1
          : Math.max(common[at(row + 1, column)], common[at(row, column + 1)]);
      }
    }
    while (i < before.length && j < after.length) {
      if (before[i] === after[j]) {
        result.push([' ', before[i++]]);
        j++;
      } else if (common[at(i + 1, j)] >= common[at(i, j + 1)]) result.push(['-', before[i++]]);
      else result.push(['+', after[j++]]);
    }
  }
  return result.concat(marked('-', before.slice(i)), marked('+', after.slice(j)));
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

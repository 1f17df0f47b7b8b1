// Shows a value, or the difference between two.

import { formOf, linesOf } from './bytes.js';
import { diff, folded } from './diff.js';
import { h } from './dom.js';
import { plural } from './format.js';

const LINES_MAX = 5000;
const FORMS = [
  ['json', 'JSON'],
  ['text', 'Text'],
  ['hex', 'Hex'],
];

/** The forms in which all of these values can be shown, the best first, each `[form, name]`. */
export function formsFor(values) {
  const firsts = values.filter(Boolean).map((value) => FORMS.findIndex(([form]) => form === formOf(value)));
  return FORMS.slice(firsts.length ? Math.max(...firsts) : 1);
}

function box(name, lines, element) {
  const hidden = lines.length - LINES_MAX;
  return h(
    'div.card.lines',
    { role: 'region', 'aria-label': name },
    lines.slice(0, LINES_MAX).map(element),
    hidden > 0 && h('div.gap', {}, `${plural(hidden, 'further line')}: download the value to see all`),
  );
}

const remark = (text) => h('div.card', {}, h('p.empty', {}, text));

export const valueBox = (value, form) =>
  value ? box('Value', linesOf(value, form), (line) => h('div', {}, line)) : remark('The value is empty.');

export function diffBox(before, after, form) {
  if (before === after) return remark('The values are the same.');
  const lines = diff(linesOf(before, form), linesOf(after, form));
  if (lines.every(([mark]) => mark === ' '))
    return remark('Only white space differs. Show the values as text to see it.');
  return box('Difference', folded(lines), ([mark, line]) =>
    mark === '…'
      ? h('div.gap', {}, `  ${plural(line, 'unchanged line')}`)
      : h({ '+': 'ins', '-': 'del', ' ': 'div' }[mark], {}, `${mark} ${line}`),
  );
}

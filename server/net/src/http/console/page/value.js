// Shows a value, or the difference between two.

import { escaped, formOf } from './bytes.js';
import { diff, folded } from './diff.js';
import { h } from './dom.js';
import { plural } from './format.js';

const LINES_MAX = 5000;
const PREVIEW_BYTES = 90;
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

/** The beginning of a value, on one line. */
export const preview = (value) => escaped(value.slice(0, PREVIEW_BYTES)) + (value.length > PREVIEW_BYTES ? '…' : '');

/** Lets a line that wraps go on below its own indentation. */
function hangingIndent(line) {
  line.style.setProperty('--indent', `${/^[-+]? {0,16}/.exec(line.textContent)[0].length + 2}ch`);
  return line;
}

/** Lines in a frame. `element` builds the element of a line. */
export function box(name, lines, element) {
  const hidden = lines.length - LINES_MAX;
  return h(
    'div.card.lines',
    { role: 'region', 'aria-label': name },
    lines.slice(0, LINES_MAX).map(element).map(hangingIndent),
    hidden > 0 && h('div.gap', {}, `${plural(hidden, 'further line')}: download the value to see all`),
  );
}

export const remark = (text) => h('div.card', {}, h('p.empty', {}, text));

export const valueBox = (lines) =>
  lines.length ? box('Value', lines, (line) => h('div', {}, line)) : remark('The value is empty.');

/** The difference between two lists of lines. `sameText` stands in its place if there is none. */
export function diffBox(before, after, sameText) {
  const lines = diff(before, after);
  if (lines.every(([mark]) => mark === ' ')) return remark(sameText);
  return box('Difference', folded(lines), ([mark, line]) =>
    mark === '…'
      ? h('div.gap', {}, `  ${plural(line, 'unchanged line')}`)
      : h({ '+': 'ins', '-': 'del', ' ': 'div' }[mark], {}, `${mark} ${line}`),
  );
}

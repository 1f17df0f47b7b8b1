// Space by prefix. The member reads the keys part by part, and this page adds the parts up. Leaving the page stops it.

import { call, countKeys } from './api.js';
import { escaped, unescaped } from './bytes.js';
import { fill, form, go, h, href, meter, table } from './dom.js';
import { count, plural, size } from './format.js';
import { keyLink, prefixField, prefixHeading } from './keys.js';

const FOLDERS_MAX = 100;
const LARGEST_MAX = 10;
const REMARK = 'This counts current keys and values, without history and compression.';

const largestFirst = (items, most) => items.toSorted((a, b) => b.bytes - a.bytes).slice(0, most);
const sum = (items, field) => items.reduce((total, item) => total + item[field], 0);

export async function showSpace(root, { parameters, signal }) {
  const prefix = unescaped(parameters.prefix ?? '');
  const [field, status, result] = [prefixField(prefix), h('p.faint', { role: 'status' }), h('div')];
  root.append(
    prefixHeading('space', 'Space', prefix),
    form(
      'form.bar',
      () => go(href('space', { prefix: field.value })),
      h('label.wide', {}, 'Prefix', field),
      h('button.primary', { id: 'measure' }, 'Measure'),
    ),
    status,
    result,
  );

  const expected = await countKeys(prefix, signal);
  const total = { keys: 0, bytes: 0, folders: [], largest: [] };
  // The last folder of a part may go on in the next one.
  let open;
  for (let from = ''; from !== null;) {
    const part = await call('api/space', { prefix: btoa(prefix), from }, signal);
    const [first] = part.folders;
    if (open && first?.prefix === open.prefix) {
      part.folders[0] = { ...open, keys: open.keys + first.keys, bytes: open.bytes + first.bytes };
      total.folders = total.folders.filter((folder) => folder !== open);
    }
    open = part.folders.at(-1);
    total.keys += part.keys;
    total.bytes += part.bytes;
    total.folders = largestFirst([...total.folders, ...part.folders], FOLDERS_MAX);
    total.largest = largestFirst([...total.largest, ...part.largest], LARGEST_MAX);
    from = part.next;
    fill(
      status,
      from
        ? `Measuring: ${count(total.keys)} of ${plural(expected, 'key')}…`
        : `${size(total.bytes)} in ${plural(total.keys, 'key')}. ${REMARK}`,
    );
    fill(result, tables(total));
  }
}

function tables({ keys, bytes, folders, largest }) {
  const row = (name, item) => [
    name,
    count(item.keys),
    size(item.bytes),
    `${((100 * item.bytes) / bytes).toFixed(1)} %`,
    meter(item.bytes / bytes),
  ];
  const rows = folders.map((folder) => {
    const prefix = escaped(atob(folder.prefix));
    return row(h('a.key.folder', { id: `folder-${folder.prefix}`, href: href('space', { prefix }) }, prefix), folder);
  });
  const rest = { keys: keys - sum(folders, 'keys'), bytes: bytes - sum(folders, 'bytes') };
  if (rest.keys) rows.push(row(h('span.faint', {}, folders.length ? 'all other keys' : 'keys without a folder'), rest));
  return [
    table('Prefixes', ['Prefix', '#Keys', '#Size', '#Share', ''], rows, 'There are no such keys.'),
    keys > 0 && [
      h('h2', {}, 'Largest keys'),
      table(
        'Largest keys',
        ['Key', '#Size'],
        largest.map((it) => [keyLink(atob(it.key)), size(it.bytes)]),
      ),
    ],
  ];
}

// The history of a prefix: each revision with its time, its keys, and the command that takes it back.

import { tenant, watch } from './api.js';
import { escaped, prefixRange, shellWord, unescaped } from './bytes.js';
import { badge, fill, form, go, h, href, select, table } from './dom.js';
import { count, moment, plural, revisionText } from './format.js';
import { keyLink, prefixField, prefixHeading } from './keys.js';
import { bounds, firstAfter, timesOf } from './times.js';

const ROWS_MAX = 100;
/** A row names this many keys. */
const KEYS_MAX = 3;
const SPANS = [
  ['60', '60 minutes'],
  ['15', '15 minutes'],
  ['1440', '24 hours'],
  ['all', 'all history'],
];
const LEVELS = { deleted: 'bad', created: 'good', changed: 'neutral' };

export async function showChanges(root, { parameters, signal }) {
  const prefix = unescaped(parameters.prefix ?? '');
  const only = /^\d+$/.test(parameters.revision) ? BigInt(parameters.revision) : undefined;
  const [minutes] = SPANS.find(([span]) => span === parameters.minutes) ?? SPANS[0];
  const [field, content] = [prefixField(prefix), h('div', {}, h('p.faint', {}, 'Reading…'))];
  const show = (change) => go(href('changes', { prefix: field.value, minutes, deletes: parameters.deletes, ...change }));
  const onchange = ({ target }) => show({ deletes: target.checked && '1' });
  root.append(
    prefixHeading('changes', 'History', prefix),
    form(
      'form.bar',
      show,
      h('label.wide', {}, 'Prefix', field),
      h('button.primary', { id: 'show' }, 'Show'),
      h(
        'label',
        {},
        'Last',
        select('span', SPANS, minutes, (span) => show({ minutes: span })),
      ),
      h('label', {}, h('input', { id: 'deletes', type: 'checkbox', checked: !!parameters.deletes, onchange }), 'Deletes'),
    ),
    content,
  );
  try {
    const { oldest, current } = await bounds(signal);
    const isTimed = !only && minutes !== 'all';
    const since = isTimed ? await firstAfter(Date.now() - 60_000 * minutes, signal) : { first: only ?? oldest };
    const [first, last] = [since.first > oldest ? since.first : oldest, only ?? current];
    const filters = parameters.deletes ? ['NOPUT'] : [];
    const { rows, total } = await read({ ...prefixRange(prefix), filters }, first, last, signal);
    const times = await timesOf(
      rows.map(({ revision }) => revision),
      signal,
    );
    const cells = rows.map((it, index) => row(prefix, it, times[index], it.revision > oldest)).reverse();
    fill(
      content,
      table('Revisions', ['#Revision', 'Time', 'Change', 'Keys', 'To take it back'], cells, 'No change in this time.'),
      h(
        'p.faint',
        {},
        only && `This is only revision ${revisionText(only)}. `,
        total > ROWS_MAX && `These are the latest ${ROWS_MAX} of ${plural(total, 'revision')}. `,
        !since.isExact && first === oldest && oldest > 1n && `The history before ${revisionText(oldest)} is compacted. `,
        isTimed && !since.isExact && first > oldest && `Revisions before ${revisionText(first)} have no time: show all history. `,
        'Add the connection flags of this cluster, such as ',
        h('code', {}, '--endpoints'),
        '. A command only shows what it would do, until you add ',
        h('code', {}, '--apply'),
        '.',
      ),
    );
  } catch (error) {
    fill(content);
    throw error;
  }
}

/** The latest revisions from `first` to `last` that have changed a range, as `rows`, and the `total` of them. */
async function read(request, first, last, signal) {
  let [rows, total] = [[], 0];
  if (first > last) return { rows, total };
  for await (const { created, events } of watch({ ...request, start_revision: String(first) }, signal)) {
    for (const { type, kv } of events) {
      const revision = BigInt(kv.mod_revision);
      if (revision > last) break;
      if (rows.at(-1)?.revision !== revision) {
        rows = [...rows.slice(1 - ROWS_MAX), { revision, keys: [], counts: {} }];
        total++;
      }
      const [{ keys, counts }, isNew] = [rows.at(-1), kv.version === '1'];
      const change = type === 'DELETE' ? 'deleted' : isNew ? 'created' : 'changed';
      counts[change] = (counts[change] ?? 0) + 1;
      if (keys.length < KEYS_MAX) keys.push(atob(kv.key));
    }
    if (!created && (!events.length || BigInt(events.at(-1).kv.mod_revision) >= last)) break;
  }
  return { rows, total };
}

function undoCommand(prefix, revision) {
  const flags = `--prefix --revision ${revision}${tenant && ` --tenant ${shellWord(tenant)}`}`;
  return `daymark undo ${prefix.startsWith('-') ? `${flags} -- ${shellWord(prefix)}` : `${shellWord(prefix)} ${flags}`}`;
}

function row(prefix, { revision, keys, counts }, time, isInHistory) {
  const more = Object.values(counts).reduce((sum, keysOfKind) => sum + keysOfKind) - keys.length;
  return [
    revisionText(revision),
    moment(time),
    Object.entries(counts).map(([change, many]) => badge(LEVELS[change], many > 1 ? `${count(many)} ${change}` : change)),
    [
      keys.map((key) => h('div', {}, keyLink(key, escaped(key), String(revision)))),
      more > 0 && h('small', {}, `and ${count(more)} more`),
    ],
    [h('code.command', {}, undoCommand(prefix, revision)), !isInHistory && h('small', {}, 'This needs --from a backup.')],
  ];
}

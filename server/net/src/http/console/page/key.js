// One key: its history, the value at each revision, and the difference between any two.

import { call, leaseTime, session } from './api.js';
import { escaped, linesOf, toArray, unescaped } from './bytes.js';
import { badge, fill, h, href, notice, select, table, tiles } from './dom.js';
import { deleteKey, editKey } from './editor.js';
import { count, duration, moment, revisionText, size } from './format.js';
import { History } from './history.js';
import { crumbs, leaseLink } from './keys.js';
import { changesBox, linesOfObject, mayBeObject, objectHeading, secretTable } from './object.js';
import { bounds, timesOf } from './times.js';
import { diffBox, formsFor, remark, valueBox } from './value.js';

const CHANGES_AT_ONCE = 15;
const ENDS = { compacted: 'Older history has been compacted.', complete: 'This is the whole history.' };

const OBJECT_FORMS = [
  ['yaml', 'YAML'],
  ['json', 'JSON'],
];

const valueOf = (change) => atob(change?.pair?.value ?? '');

export async function showKey(root, { parameters, signal }) {
  const key = unescaped(parameters.key ?? '');
  const upTo = /^\d+$/.test(parameters.revision) ? BigInt(parameters.revision) : 0n;
  const history = new History(key, upTo, signal);
  const [list, detail, failure] = [h('section'), h('section'), h('div', { role: 'alert' })];
  /** The indexes of the change that is shown and of the one that it is compared with, and how to show them. */
  const choice = { shown: 0, base: '', form: undefined, secrets: false, managedFields: false };
  let latestChoice;

  async function readOlder() {
    if (history.end === 'absent') await history.findDelete((await bounds(signal)).oldest);
    await history.older(CHANGES_AT_ONCE);
    const untimed = history.changes.filter(({ time }) => time === undefined);
    const revisions = untimed.map(({ revision }) => revision);
    (await timesOf(revisions, signal)).forEach((time, index) => (untimed[index].time = time));
  }

  async function onOlder({ target }) {
    if (target.ariaBusy) return;
    Object.assign(target, { ariaBusy: 'true', textContent: 'Reading…' });
    await readOlder().then(
      () => fill(failure),
      (error) => fill(failure, notice('bad', error.message)),
    );
    choose({});
  }

  function choose(change) {
    Object.assign(choice, change);
    const rows = history.changes.map((it, index) => {
      const onclick = () => choose({ shown: index, base: history.changes[index + 1] ? String(index + 1) : '' });
      const attributes = { id: `revision-${it.revision}`, 'aria-pressed': String(index === choice.shown), onclick };
      const what = it.pair ? (it.pair.version === '1' ? badge('good', 'created') : 'changed') : badge('bad', 'deleted');
      const time = it.time && h('small', {}, moment(it.time));
      return [[h('button', attributes, revisionText(it.revision)), time], what, it.pair && size(valueOf(it).length)];
    });
    const more = history.end === 'absent' ? 'Search for an earlier key of this name' : 'Older changes';
    fill(
      list,
      h('div.bar', {}, h('h2', {}, 'History')),
      table('History', ['Revision', 'Change', '#Size'], rows, 'None.'),
      h(
        'div.bar',
        {},
        ENDS[history.end]
          ? h('span.faint', {}, ENDS[history.end])
          : h('button', { id: 'older', onclick: onOlder }, more),
      ),
      failure,
    );
    list.querySelectorAll('tbody tr')[choice.shown]?.classList.add('chosen');
    if (!history.changes.length) return fill(detail);
    // An answer for an earlier choice may arrive after that for a later one.
    const chosen = (latestChoice = { ...choice });
    details(key, history.changes, chosen, choose, signal)
      .catch((error) => notice('bad', error.message))
      .then((content) => chosen === latestChoice && fill(detail, content));
  }

  root.append(h('h1', {}, h('a', { href: href('keys') }, 'Keys'), h('span.faint', {}, ' › '), crumbs('keys', key)));
  await readOlder();
  const current = history.changes[0]?.pair;
  if (upTo) {
    root.append(
      h(
        'p',
        {},
        `This is the key up to revision ${revisionText(upTo)}. `,
        h('a', { href: href('key', { key: escaped(key) }) }, 'Show it as it is now.'),
      ),
    );
  } else {
    root.append(current ? summary(current, signal) : notice('warning', 'This key does not exist.'));
    if (session.writes) root.append(actions(key, current));
  }
  root.append(h('div.split', {}, list, detail));
  // A link to a revision is about that change.
  choose(upTo && history.changes[1] ? { base: '1' } : {});
  if (!current) await onOlder({ target: list.querySelector('#older') ?? {} });
}

function summary(pair, signal) {
  const left = h('span');
  if (pair.lease) {
    leaseTime(pair.lease, false, signal)
      .then(
        (lease) => (lease.left < 0 ? 'has ended' : `ends in ${duration(lease.left)}`),
        () => 'its time is not known',
      )
      .then((text) => fill(left, text));
  }
  return tiles([
    ['Size', size(valueOf({ pair }).length)],
    ['Version', count(pair.version)],
    ['Changed at revision', revisionText(pair.mod_revision)],
    ['Created at revision', revisionText(pair.create_revision)],
    ['Lease', pair.lease ? leaseLink(pair.lease) : 'none', pair.lease && left],
  ]);
}

const actions = (key, pair) =>
  h(
    'div.bar',
    {},
    h('button', { onclick: () => editKey({ key, pair }) }, pair ? 'Edit' : 'Create'),
    pair && h('button.danger', { onclick: () => deleteKey(key, pair) }, 'Delete'),
  );

/** What the member makes of two changes: `before` and `after` for those that are objects, and their `changes`. */
async function decode(key, base, shown, { secrets, managedFields }, signal) {
  if (![base, shown].some((change) => mayBeObject(valueOf(change)))) return {};
  const [before, after] = [base, shown].map((change) => (change?.pair ? String(change.readAt) : undefined));
  return call('api/object', { key: btoa(key), before, after, secrets, managedFields }, signal);
}

async function details(key, changes, choice, choose, signal) {
  const [shown, base] = [changes[choice.shown], changes[choice.base]];
  const decoded = await decode(key, base, shown, choice, signal);
  const objects = [decoded.after, decoded.before].filter((it) => it?.yaml);
  const isSecret = objects.some((it) => it.isSecret);
  const rawForms = formsFor([valueOf(shown), valueOf(base)]).filter(([it]) => !objects.length || it !== 'json');
  const forms = [
    ...(decoded.changes ? [['fields', 'Changed fields']] : []),
    ...(objects.length ? OBJECT_FORMS : []),
    ...(isSecret && !choice.secrets ? [] : rawForms),
  ];
  const [form] = forms.find(([it]) => it === choice.form) ?? forms[0];
  const lines = (change, object) => {
    if (!objects.length || !OBJECT_FORMS.some(([it]) => it === form)) return linesOf(valueOf(change), form);
    return object?.yaml ? linesOfObject(object, form) : linesOf(valueOf(change), formsFor([valueOf(change)])[0][0]);
  };
  const toggle = (name, text) =>
    h(
      'label',
      {},
      h('input', {
        id: name,
        type: 'checkbox',
        checked: choice[name],
        onchange: () => choose({ [name]: !choice[name] }),
      }),
      text,
    );
  const named = decoded.after ?? decoded.before;
  const heading =
    named &&
    h(
      'div.bar',
      {},
      objectHeading(named),
      h('span.end'),
      objects.some((it) => it.hasManagedFields) && toggle('managedFields', 'Managed fields'),
      isSecret && toggle('secrets', 'Show the secret data'),
    );
  const others = changes
    .map((it, index) => [String(index), `revision ${revisionText(it.revision)}`])
    .toSpliced(choice.shown, 1);
  const bases = select('base', [['', 'nothing'], ...others], choice.base, (index) => choose({ base: index }));
  const bar = h(
    'div.bar',
    {},
    h('h2', {}, `Revision ${revisionText(shown.revision)}`),
    h('label.end', {}, 'Compare with', bases),
    h(
      'label',
      {},
      'Show as',
      select('form', forms, form, (wanted) => choose({ form: wanted })),
    ),
    shown.pair && h('button', { onclick: () => download(key, shown) }, 'Download'),
  );
  let content;
  if (!base) content = shown.pair ? valueBox(lines(shown, decoded.after)) : remark('The key was deleted.');
  else if (valueOf(base) === valueOf(shown)) content = remark('The values are the same.');
  else if (form === 'fields') content = changesBox(decoded);
  else {
    const same = objects.length
      ? 'Only hidden data differs.'
      : 'Only white space differs. Show the values as text to see it.';
    content = diffBox(lines(base, decoded.before), lines(shown, decoded.after), same);
  }
  return [bar, heading, content, choice.secrets && decoded.after?.isSecret && secretTable(decoded.after)];
}

function download(key, change) {
  const address = URL.createObjectURL(new Blob([toArray(valueOf(change))], { type: 'application/octet-stream' }));
  h('a', { href: address, download: `${key.replace(/[^\w-]+/g, '_')}.${change.revision}.bin` }).click();
  URL.revokeObjectURL(address);
}

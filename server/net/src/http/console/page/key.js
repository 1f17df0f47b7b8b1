// One key: its history, the value at each revision, and the difference between any two.

import { callCluster, session } from './api.js';
import { escaped, toArray, unescaped } from './bytes.js';
import { badge, fill, h, href, notice, select, table, tiles } from './dom.js';
import { deleteKey, editKey } from './editor.js';
import { selfOf } from './findings.js';
import { count, duration, leaseId, size } from './format.js';
import { History } from './history.js';
import { crumbs } from './keys.js';
import { diffBox, formsFor, valueBox } from './value.js';

const CHANGES_AT_ONCE = 15;
const ENDS = { compacted: 'Older history has been compacted.', complete: 'This is the whole history.' };

const valueOf = (change) => atob(change?.pair?.value ?? '');

export async function showKey(root, { parameters, signal, follow }) {
  const key = unescaped(parameters.key ?? '');
  const upTo = /^\d+$/.test(parameters.revision) ? BigInt(parameters.revision) : 0n;
  const history = new History(key, upTo, signal);
  const [list, detail, failure] = [h('section'), h('section'), h('div', { role: 'alert' })];
  /** The indexes of the change that is shown and of the one that it is compared with, and the wanted form. */
  const choice = { shown: 0, base: '', form: undefined };
  const firstRevision = async () => {
    const { cluster } = await new Promise((resolve) => follow(resolve));
    const compacted = BigInt(selfOf(cluster).report.compactRevision);
    return compacted > 1n ? compacted : 1n;
  };

  async function readOlder() {
    if (history.end === 'absent') await history.findDelete(await firstRevision());
    await history.older(CHANGES_AT_ONCE);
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
      return [h('button', attributes, count(it.revision)), what, it.pair && size(valueOf(it).length)];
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
    fill(detail, history.changes.length ? details(key, history.changes, choice, choose) : []);
  }

  root.append(h('h1', {}, h('a', { href: href('keys') }, 'Keys'), h('span.faint', {}, ' › '), crumbs('keys', key)));
  await history.older(CHANGES_AT_ONCE);
  const current = history.changes[0]?.pair;
  if (upTo) {
    root.append(
      h(
        'p',
        {},
        `This is the key up to revision ${count(upTo)}. `,
        h('a', { href: href('key', { key: escaped(key) }) }, 'Show it as it is now.'),
      ),
    );
  } else {
    root.append(current ? summary(current, signal) : notice('warning', 'This key does not exist.'));
    if (session.writes) root.append(actions(key, current));
  }
  root.append(h('div.split', {}, list, detail));
  choose({});
  if (!current) await onOlder({ target: list.querySelector('#older') ?? {} });
}

function summary(pair, signal) {
  const left = h('span');
  if (pair.lease) {
    callCluster('v3/lease/timetolive', { ID: pair.lease }, signal)
      .then(
        ({ TTL = 0 }) => (Number(TTL) < 0 ? 'has ended' : `ends in ${duration(TTL)}`),
        () => 'its time is not known',
      )
      .then((text) => fill(left, text));
  }
  return tiles([
    ['Size', size(valueOf({ pair }).length)],
    ['Version', count(pair.version)],
    ['Changed at revision', count(pair.mod_revision)],
    ['Created at revision', count(pair.create_revision)],
    ['Lease', pair.lease ? leaseId(pair.lease) : 'none', pair.lease && left],
  ]);
}

const actions = (key, pair) =>
  h(
    'div.bar',
    {},
    h('button', { onclick: () => editKey({ key, pair }) }, pair ? 'Edit' : 'Create'),
    pair && h('button.danger', { onclick: () => deleteKey(key, pair) }, 'Delete'),
  );

function details(key, changes, choice, choose) {
  const [shown, base] = [changes[choice.shown], changes[choice.base]];
  const forms = formsFor([valueOf(shown), valueOf(base)]);
  const [form] = forms.find(([it]) => it === choice.form) ?? forms[0];
  const others = changes
    .map((it, index) => [String(index), `revision ${count(it.revision)}`])
    .toSpliced(choice.shown, 1);
  const bases = select('base', [['', 'nothing'], ...others], choice.base, (index) => choose({ base: index }));
  const bar = h(
    'div.bar',
    {},
    h('h2', {}, `Revision ${count(shown.revision)}`),
    h('label.end', {}, 'Compare with', bases),
    h(
      'label',
      {},
      'Show as',
      select('form', forms, form, (wanted) => choose({ form: wanted })),
    ),
    shown.pair && h('button', { onclick: () => download(key, shown) }, 'Download'),
  );
  if (base) return [bar, diffBox(valueOf(base), valueOf(shown), form)];
  return [
    bar,
    shown.pair ? valueBox(valueOf(shown), form) : h('div.card', {}, h('p.empty', {}, 'The key was deleted.')),
  ];
}

function download(key, change) {
  const address = URL.createObjectURL(new Blob([toArray(valueOf(change))], { type: 'application/octet-stream' }));
  h('a', { href: address, download: `${key.replace(/[^\w-]+/g, '_')}.${change.revision}.bin` }).click();
  URL.revokeObjectURL(address);
}

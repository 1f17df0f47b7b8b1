// Leases, a page at a time: when each ends, and which keys end with it.

import { callCluster, leaseTime } from './api.js';
import { fill, form, go, h, href, notice, table, textInput, tiles } from './dom.js';
import { count, duration, leaseId, parseLeaseId, plural } from './format.js';
import { keyLink, leaseLink } from './keys.js';

const PAGE_ROWS = 50;
/** How many keys the list names for each lease, and how many the page of one lease names. */
const [KEYS_IN_ROW, KEYS_MAX] = [3, 1000];
const DENIED = 'You may not read all of them.';

/** A lease with its keys. They are undefined if the user may not read all of them. */
const readLease = (id, signal) =>
  leaseTime(id, true, signal).catch(async (error) => {
    if (!error.isDenied) throw error;
    return { ...(await leaseTime(id, false, signal)), keys: undefined };
  });

export async function showLeases(root, { parameters, signal }) {
  const field = textInput('lease', parameters.id, { placeholder: 'in hexadecimal', pattern: '-?[0-9a-fA-F]{1,16}' });
  const content = h('div');
  root.append(
    parameters.id
      ? h(
          'h1',
          {},
          h('a', { href: href('leases') }, 'Leases'),
          h('span.faint', {}, ' › '),
          h('span.key', {}, parameters.id),
        )
      : h('h1', {}, 'Leases'),
    form(
      'form.bar',
      () => go(href('leases', { id: field.value })),
      h('label.wide', {}, 'Lease', field),
      h('button.primary', { id: 'show' }, 'Show'),
    ),
    content,
  );
  fill(
    content,
    await (parameters.id ? oneLease(parameters.id, signal) : allLeases(Number(parameters.skip) || 0, signal)),
  );
}

async function allLeases(skip, signal) {
  const { leases = [] } = await callCluster('v3/lease/leases', {}, signal);
  const ids = leases.map(({ ID }) => BigInt(ID)).sort((a, b) => (a < b ? -1 : 1));
  const rows = await Promise.all(
    ids.slice(skip, skip + PAGE_ROWS).map(async (id) => {
      const { left, granted, keys } = await readLease(id, signal);
      if (left < 0) return [leaseLink(id), 'has ended', '', '', ''];
      const named = keys?.slice(0, KEYS_IN_ROW).map((key) => h('div', {}, keyLink(key))) ?? h('span.faint', {}, DENIED);
      return [leaseLink(id), duration(left), duration(granted), keys && count(keys.length), named];
    }),
  );
  const pageLink = (id, text, first) => h('a', { id, href: href('leases', { skip: first }) }, text);
  return [
    table('Leases', ['Lease', '#Ends in', '#Granted for', '#Keys', 'First keys'], rows, 'There are no leases.'),
    h(
      'div.bar',
      {},
      h('span.faint', {}, plural(ids.length, 'lease')),
      h('span.end'),
      skip > 0 && pageLink('previous', '‹ Previous page', Math.max(0, skip - PAGE_ROWS)),
      skip + PAGE_ROWS < ids.length && pageLink('next', 'Next page ›', skip + PAGE_ROWS),
    ),
  ];
}

async function oneLease(text, signal) {
  const id = parseLeaseId(text);
  if (id === undefined) throw new Error('The id of a lease has up to 16 hexadecimal digits.');
  const { left, granted, keys } = await readLease(id, signal);
  if (left < 0) return notice('warning', `The lease ${leaseId(id)} has ended, or never existed.`);
  const rows = (keys ?? []).slice(0, KEYS_MAX).map((key) => [keyLink(key)]);
  return [
    tiles([
      ['Ends in', duration(left), 'unless it is renewed'],
      ['Granted for', duration(granted)],
      ['Keys', keys ? count(keys.length) : 'hidden'],
    ]),
    table('Keys', ['Keys that end with it'], rows, keys ? 'No key has this lease.' : DENIED),
    keys?.length > KEYS_MAX && h('p.faint', {}, `These are the first ${count(KEYS_MAX)}.`),
  ];
}

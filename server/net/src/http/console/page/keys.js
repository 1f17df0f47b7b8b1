// Keys by prefix, a page at a time. A page skips the keys within its folders, so it stays fast with a million keys.

import { call, countKeys, readableRanges, session } from './api.js';
import { escaped, prefixEnd, prefixOf, rangeText, unescaped } from './bytes.js';
import { form, go, h, href, table, textInput } from './dom.js';
import { editKey } from './editor.js';
import { count, leaseId, plural, revisionText, shortened, size } from './format.js';

const PAGE_ROWS = 50;

/** Where the page before each visited page begins. */
const pageBefore = new Map();
const pageId = (...parts) => JSON.stringify(parts);

export const keyLink = (key, text = escaped(key), revision = undefined) =>
  h('a.key', { href: href('key', { key: escaped(key), revision }) }, shortened(text));

export const leaseLink = (id) => h('a.key.whole', { href: href('leases', { id: leaseId(id) }) }, leaseId(id));

/** A link to each folder above a key or prefix, on the page `page`. */
export function crumbs(page, bytes) {
  let prefix = '';
  return (bytes.match(/[^/]*\/|[^/]+/g) ?? []).map((part) => {
    prefix += part;
    const address = prefix !== bytes && href(page, { prefix: escaped(prefix) });
    return h(address ? 'a.key' : 'span.key', { href: address }, shortened(escaped(part)));
  });
}

/** The heading of a page about a prefix. */
export function prefixHeading(page, title, prefix) {
  if (!prefix) return h('h1', {}, title);
  return h('h1', {}, h('a', { href: href(page) }, title), h('span.faint', {}, ' › '), crumbs(page, prefix));
}

export const prefixField = (prefix) => textInput('prefix', escaped(prefix), { placeholder: 'all keys' });

/** Links to the ranges that the user may read, for a page that was denied. */
export async function explainDenial(page, signal) {
  const ranges = await readableRanges(signal).catch(() => undefined);
  if (!ranges) return '';
  const link = (allowed) => {
    const prefix = prefixOf(allowed);
    if (prefix === undefined) return keyLink(atob(allowed.key), rangeText(allowed));
    return h('a.key', { href: href(page === 'key' ? 'keys' : page, { prefix: escaped(prefix) }) }, rangeText(allowed));
  };
  return table(
    'Permissions',
    ['You may read'],
    ranges.map((allowed) => [link(allowed)]),
    'You may read no keys.',
  );
}

export async function showKeys(root, { parameters, signal }) {
  const [prefix, from, isFlat] = [
    unescaped(parameters.prefix ?? ''),
    unescaped(parameters.from ?? ''),
    !!parameters.flat,
  ];
  const field = prefixField(prefix);
  const search = () => go(href('keys', { prefix: field.value, flat: flat.checked && '1' }));
  const flat = h('input', { id: 'flat', type: 'checkbox', checked: isFlat, onchange: search });
  const open = () => field.value && go(href('key', { key: field.value }));
  root.append(
    prefixHeading('keys', 'Keys', prefix),
    form(
      'form.bar',
      search,
      h('label.wide', {}, 'Prefix', field),
      h('button.primary', { id: 'list' }, 'List'),
      h('button', { type: 'button', onclick: open, title: 'Also finds a key that was deleted' }, 'Open as key'),
      session.writes && h('button', { type: 'button', onclick: () => editKey({ key: prefix }) }, 'New key'),
      h('label', {}, flat, 'No folders'),
    ),
  );

  const [total, { entries, next }] = await Promise.all([
    countKeys(prefix, signal),
    readPage(prefix, from, isFlat, signal),
  ]);
  const rows = await Promise.all(
    entries.map(async ({ name, pair }) => {
      const text = escaped(name.slice(prefix.lastIndexOf('/') + 1) || name);
      const lease = pair.lease && leaseLink(pair.lease);
      if (pair)
        return [keyLink(name, text), '', size(pair.valueBytes), count(pair.version), revisionText(pair.modRevision), lease];
      const link = h('a.key.folder', { href: href('keys', { prefix: escaped(name) }) }, shortened(text));
      return [link, count(await countKeys(name, signal)), '', '', '', ''];
    }),
  );
  const pageLink = (id, text, first) =>
    h('a', { id, href: href('keys', { ...parameters, from: escaped(first) }) }, text);
  const previous = from && pageBefore.get(pageId(prefix, from, isFlat));
  root.append(
    table(
      'Keys',
      ['Name', '#Keys', '#Size', '#Version', '#Changed at revision', '#Lease'],
      rows,
      'There are no such keys.',
    ),
    h(
      'div.bar',
      {},
      h('span.faint', {}, `${plural(total, 'key')} with this prefix`),
      h('span.end'),
      h('a', { href: href('changes', { prefix: escaped(prefix) }) }, 'Their history'),
      h('a', { href: href('watch', { prefix: escaped(prefix) }) }, 'Watch them'),
      h('a', { href: href('space', { prefix: escaped(prefix) }) }, 'Measure them'),
      from && pageLink('first', '« First page', ''),
      previous && pageLink('previous', '‹ Previous page', previous),
      next && pageLink('next', 'Next page ›', next),
    ),
  );
  if (next) pageBefore.set(pageId(prefix, next, isFlat), from);
}

/** The entries of a page, each `{name, pair}` without a pair for a folder, and the first name of the next page. */
async function readPage(prefix, first, isFlat, signal) {
  const entries = [];
  for (let from = first, hasMore = true; hasMore && entries.length <= PAGE_ROWS;) {
    const { heads, next } = await call('api/keys', { prefix: btoa(prefix), from: btoa(from) }, signal);
    for (const pair of heads) {
      const key = atob(pair.key);
      const slash = isFlat ? -1 : key.indexOf('/', prefix.length);
      const name = slash < 0 ? key : key.slice(0, slash + 1);
      if (name !== entries.at(-1)?.name) entries.push({ name, pair: slash < 0 && pair });
      // The next read skips the rest of a folder.
      from = slash < 0 ? `${key}\0` : prefixEnd(name);
    }
    hasMore = next !== null;
  }
  return { entries: entries.slice(0, PAGE_ROWS), next: entries[PAGE_ROWS]?.name };
}

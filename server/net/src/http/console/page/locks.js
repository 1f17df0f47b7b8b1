// Locks and elections. Each is a queue of keys in one folder, and the key that was created first holds it. The member
// finds such keys part by part, as for the page Space.

import { call, leaseTime, range } from './api.js';
import { escaped, unescaped } from './bytes.js';
import { fill, form, go, h, href, table } from './dom.js';
import { count, duration, plural, revisionText } from './format.js';
import { keyLink, leaseLink, prefixField, prefixHeading } from './keys.js';
import { preview } from './value.js';

const LOCKS_MAX = 100;
const WAITERS_NAMED = 3;

export async function showLocks(root, { parameters, signal }) {
  const prefix = unescaped(parameters.prefix ?? '');
  const [field, status, result] = [prefixField(prefix), h('p.faint', { role: 'status' }, 'Searching…'), h('div')];
  root.append(
    prefixHeading('locks', 'Locks', prefix),
    form(
      'form.bar',
      () => go(href('locks', { prefix: field.value })),
      h('label.wide', {}, 'Prefix', field),
      h('button.primary', { id: 'search' }, 'Search'),
    ),
    status,
    result,
  );

  const queues = new Map();
  for (let from = ''; from !== null;) {
    const part = await call('api/locks', { prefix: btoa(prefix), from }, signal).catch((error) => {
      fill(status);
      throw error;
    });
    for (const head of part.heads) {
      const key = atob(head.key);
      const name = key.slice(0, key.lastIndexOf('/'));
      if (!queues.has(name)) queues.set(name, []);
      queues.get(name).push({ ...head, key });
    }
    from = part.next;
  }
  const longest = [...queues].sort(([, a], [, b]) => b.length - a.length).slice(0, LOCKS_MAX);
  const rows = await Promise.all(longest.map(([name, queue]) => row(name, queue, signal)));
  const cut = queues.size > LOCKS_MAX && ` These are the ${LOCKS_MAX} with the longest queues.`;
  fill(status, `${plural(queues.size, 'lock or election', 'locks and elections')}.`, cut);
  const headings = ['Name', "Holder's lease", 'Value', '#Ends in', '#Asked at revision', '#Waiting', 'Next in line'];
  fill(result, table('Locks', headings, rows, 'Nobody holds a lock with this prefix.'));
}

async function row(name, queue, signal) {
  const [holder, ...waiters] = queue.sort((a, b) => Number(BigInt(a.createRevision) - BigInt(b.createRevision)));
  const [{ kvs }, lease] = await Promise.all([
    range({ key: btoa(holder.key) }, signal),
    // This needs a leader, and the rest of the page does not.
    leaseTime(holder.lease, false, signal).catch(() => undefined),
  ]);
  return [
    keyLink(holder.key, escaped(name) || '/'),
    leaseLink(holder.lease),
    kvs[0]?.value && h('code', {}, preview(atob(kvs[0].value))),
    lease && (lease.left < 0 ? 'has ended' : duration(lease.left)),
    revisionText(holder.createRevision),
    count(waiters.length),
    waiters.slice(0, WAITERS_NAMED).map((waiter) => h('div', {}, leaseLink(waiter.lease))),
  ];
}

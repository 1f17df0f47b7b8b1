// The tenants, and what each uses. The member lists them only for root.

import { call, inTenant } from './api.js';
import { nameText } from './bytes.js';
import {
  badge,
  fill,
  form,
  go,
  h,
  href,
  meter,
  notice,
  refresh,
  repeat,
  select,
  table,
  textInput,
  tiles,
} from './dom.js';
import { count, plural, rounded, size } from './format.js';

const REFRESH_MS = 2000;
const ROWS_MAX = 100;
/** A tenant shows this many of its client names. */
const CLIENTS_MAX = 3;
const ORDERS = [
  ['LARGEST', 'size'],
  ['FULLEST', 'share of the quota'],
  ['BUSIEST', 'requests'],
  ['LAGGING', 'lag'],
  ['NAME', 'name'],
];
const HEADINGS = ['Tenant', 'State', '#Data', 'Quota', '#Keys', '#Requests/s', '#Refused', '#Watchers'];

export async function showTenants(root, { parameters, signal }) {
  const [order] = ORDERS.find(([it]) => it === parameters.order) ?? ORDERS[0];
  const field = textInput('name', parameters.name, { placeholder: 'all tenants' });
  const address = (change) => href('tenants', { ...parameters, ...change });
  const [failure, content] = [h('div', { role: 'alert' }), h('div')];
  root.append(
    h('h1', {}, 'Tenants'),
    form(
      'form.bar',
      () => go(address({ name: field.value })),
      h('label.wide', {}, 'Exact name', field),
      h('button.primary', { id: 'show' }, 'Show'),
      h(
        'label',
        {},
        'Order by',
        select('order', ORDERS, order, (it) => go(address({ order: it }))),
      ),
    ),
    failure,
    content,
  );

  const request = { name: parameters.name, order, limit: ROWS_MAX, serializable: true };
  await repeat(REFRESH_MS, signal, async () => {
    try {
      refresh(content, sections(await call('v3/tenant/list', request, signal), request));
      fill(failure);
    } catch (error) {
      if (signal.aborted) return;
      const text = error.isDenied ? 'Only a user with the role root sees the tenants.' : error.message;
      if (error.isDenied) fill(content);
      if (failure.textContent !== text) fill(failure, notice('bad', text));
    }
  });
}

function sections({ tenants = [], count: all = 0, bytes, quota_bytes: quotas }, { name }) {
  const cut = !name && all > tenants.length ? `These are ${tenants.length} of ${plural(all, 'tenant')}. ` : '';
  return [
    tiles([
      ['Tenants', count(all)],
      ['Data', size(bytes)],
      ['Sum of quotas', size(quotas)],
    ]),
    table('Tenants', HEADINGS, tenants.map(row), name ? 'There is no such tenant.' : 'There are no tenants.'),
    h('p.faint', {}, `${cut}Requests and watchers are those of this member.`),
  ];
}

function row({ tenant, usage }) {
  const { client_names: clients = [], open, quota_bytes: quota } = tenant.settings;
  const more = clients.length > CLIENTS_MAX && `${clients.length - CLIENTS_MAX} more`;
  const access = [open && 'anybody', ...clients.slice(0, CLIENTS_MAX).map(nameText), more].filter(Boolean).join(', ');
  const link = h('a', { href: inTenant(tenant.name, href('keys')) }, nameText(tenant.name));
  const known = [
    [h('strong.key', {}, tenant.filling ? nameText(tenant.name) : link), access && h('small.key', {}, `for ${access}`)],
    stateBadge(tenant, usage),
  ];
  if (!usage) return [...known, '', '', '', '', '', ''];
  const { bytes = 0, keys, watchers_behind: behind, held_bytes: held } = usage;
  return [
    ...known,
    [size(bytes), held && h('small', {}, `${size(held)} in bookmarks`)],
    quota > 0 ? [meter(bytes / quota), h('small', {}, size(quota))] : 'none',
    keys < 0 ? 'counting' : count(keys),
    rounded(usage.requests_per_second ?? 0),
    count(usage.refused),
    [count(usage.watchers), behind && h('small', {}, `${count(behind)} behind`)],
  ];
}

function stateBadge({ filling, settings }, { alarms: [first] = [] } = {}) {
  if (filling) return badge('neutral', 'filling');
  if (settings.suspended) return badge('neutral', 'suspended');
  if (first) return badge('bad', first.alarm === 'NOSPACE' ? 'quota reached' : 'alarm');
  return badge('good', 'ok');
}

// Who and what loads the cluster, as in `daymark top`. A click on a prefix, a client or a user shows only its load.

import { call, tenant } from './api.js';
import { asText, escaped, nameText, rangeText, unescaped } from './bytes.js';
import { badge, fill, form, go, h, href, meter, notice, refresh, repeat, select, table, tiles } from './dom.js';
import { count, duration, micros, plural, rounded, shortened, size } from './format.js';
import { prefixField } from './keys.js';

const REFRESH_MS = 2000;
const FAILED_MAX = 10;
const ORDERS = [
  ['SHARE', 'largest share'],
  ['REQUESTS', 'requests'],
  ['BYTES', 'bytes'],
  ['TIME', 'time'],
];
const SPANS = ['5', '15', '60'].map((seconds) => [seconds, `${seconds} seconds`]);
/** The JSON form omits the state COUNTED. */
const isCounted = (state) => !state;
const RATES = ['#Requests/s', '#Bytes/s', '#Time/s'];

export async function showTop(root, { parameters, signal }) {
  const { prefix = '', client, user, hosts } = parameters;
  const [[order], [seconds]] = [
    ORDERS.find(([it]) => it === parameters.order) ?? ORDERS[0],
    SPANS.find(([it]) => it === parameters.seconds) ?? SPANS[0],
  ];
  const address = (change) => href('top', { ...parameters, ...change });
  const [field, failure, content] = [prefixField(unescaped(prefix)), h('div', { role: 'alert' }), h('div')];
  let isPaused = false;
  const pause = ({ target }) => {
    isPaused = !isPaused;
    target.textContent = isPaused ? 'Resume' : 'Pause';
  };
  const byHost = ({ target }) => go(address({ hosts: target.checked && '1' }));
  const filter = (name, value) =>
    value && h('a.badge', { href: address({ [name]: '' }), title: 'Remove this filter' }, `${name} ${value} ×`);
  root.append(
    h('h1', {}, 'Top'),
    form(
      'form.bar',
      () => go(address({ prefix: field.value })),
      h('label.wide', {}, 'Prefix', field),
      h('button.primary', { id: 'show' }, 'Show'),
      h('button', { type: 'button', onclick: pause }, 'Pause'),
      h(
        'label',
        {},
        'Order by',
        select('order', ORDERS, order, (it) => go(address({ order: it }))),
      ),
      h(
        'label',
        {},
        'Last',
        select('seconds', SPANS, seconds, (it) => go(address({ seconds: it }))),
      ),
      h('label', {}, h('input', { id: 'hosts', type: 'checkbox', checked: !!hosts, onchange: byHost }), 'By host'),
      filter('client', client),
      filter('user', user),
    ),
    failure,
    content,
  );

  const request = { order, seconds: Number(seconds), prefix: btoa(unescaped(prefix)), client, user, by_host: !!hosts };
  await repeat(REFRESH_MS, signal, async () => {
    if (isPaused) return;
    try {
      refresh(content, sections(await call('v3/load/top', { ...request, tenant }, signal), address));
      fill(failure);
    } catch (error) {
      fill(failure, notice('bad', error.message));
    }
  });
}

function sections(answer, address) {
  const { seconds = 1, total, members = [], users = [], restricted } = answer;
  const rates = ({ requests = 0, bytes = 0, time_micros: time = 0 } = {}) => [
    rounded(requests / seconds),
    size(bytes / seconds),
    micros(time / seconds),
  ];
  const link = (name, text, value = text) => text && h('a.key', { href: address({ [name]: value }) }, shortened(text));
  const cells = {
    // A zero byte stands for ranges without a common prefix.
    prefix: (bytes) => (bytes === '\0' ? 'all keys' : link('prefix', escaped(bytes))),
    client: (name = '') => link('client', name),
    user: (name = '') => link('user', nameText(name), name),
  };
  const mostly = {
    prefix: (row) => cells.prefix(atob(row.prefix ?? '')),
    client: (row) => cells.client(row.client),
    user: (row) => cells.user(row.user),
    method: (row) => row.method,
  };
  /** The busiest rows of one kind, each with the busiest of the other kinds within it. */
  const list = (title, kind, rows, nameCell) => {
    const others = Object.keys(mostly).filter((other) => other !== kind && (other !== 'user' || users.length));
    const row = (it) => [
      nameCell(atob(it.name ?? '')) || h('span.faint', {}, 'hidden'),
      ...rates(it.usage),
      meter((it.share_permille ?? 0) / 1000),
      ...others.map((other) => mostly[other](it)),
    ];
    const headings = [title, ...RATES, 'Share', ...others.map((other) => `Busiest ${other}`)];
    return table(title, headings, (rows ?? []).map(row), 'No requests.');
  };
  const origin = ({ origin: from = {} }) => [
    h('code', {}, from.key ? shortened(rangeText(from)) : ''),
    [cells.client(from.client), from.user && h('small', {}, nameText(from.user))].filter(Boolean),
    nameText(members.find(({ id }) => id === from.member_id)?.name ?? ''),
  ];
  const slowRequest = (it) => [
    ...origin(it),
    [it.method, it.code !== 'OK' && h('small', {}, it.code)],
    micros(Number(it.took_micros ?? 0)),
    size(it.response_bytes),
    `${duration((it.age_millis ?? 0) / 1000)} ago`,
  ];
  const trouble = (it) => [...origin(it), it.method, count(it.calls), it.reason];
  const hasFailed = ({ outcome, calls }) => outcome !== 'SLOW' && Number(calls) > 0;
  const failed = (answer.troubles ?? []).filter(hasFailed).slice(0, FAILED_MAX);
  const slowWatcher = (it) => [
    ...origin(it),
    badge(it.blocked ? 'warning' : 'neutral', it.blocked ? 'its client' : 'history'),
    count(it.revisions_behind),
    count(it.watchers),
  ];
  const [requests, bytes, time] = rates(total);
  const missing = members.filter(({ state }) => !isCounted(state));
  const section = (title, ...content) => h('section', {}, h('h2', {}, title), content);
  return [
    missing.map(({ name = '' }) => notice('warning', `${nameText(name)} does not answer`, 'Its load is missing.')),
    tiles([
      ['Requests a second', requests],
      ['Bytes a second', bytes, 'requests, responses and events'],
      ['Time a second', time, 'summed over all requests'],
    ]),
    failed.length > 0 &&
      section(
        'Failed requests of the last 5 seconds',
        table('Failed requests', ['Keys', 'Client', 'Member', 'Method', '#Calls', 'Error'], failed.map(trouble)),
      ),
    section('Prefixes', list('Prefix', 'prefix', answer.prefixes, cells.prefix)),
    section('Clients', list('Client', 'client', answer.clients, cells.client)),
    users.length > 0 &&
      section(
        'Users',
        list('User', 'user', users, (name) => cells.user(asText(name) ?? name)),
      ),
    section(
      'Methods',
      list('Method', 'method', answer.methods, (name) => name),
    ),
    section(
      'Slow requests of the last minute',
      table(
        'Slow requests',
        ['Keys', 'Client', 'Member', 'Method', '#Took', '#Response', '#Ended'],
        (answer.slow_requests ?? []).map(slowRequest),
        'None.',
      ),
    ),
    section(
      'Slow watchers',
      table(
        'Slow watchers',
        ['Keys', 'Client', 'Member', 'Waits for', '#Revisions behind', '#Watchers'],
        (answer.slow_watchers ?? []).map(slowWatcher),
        'None.',
      ),
    ),
    section(
      'Members',
      table(
        'Members',
        ['Member', ...RATES],
        members.map(({ name = '', state, usage }) => [
          h('strong', {}, nameText(name)),
          ...(isCounted(state) ? rates(usage) : ['', '', '']),
        ]),
        'None.',
      ),
    ),
    h(
      'p.faint',
      {},
      `These are estimates from samples of the last ${plural(seconds, 'second')}.`,
      restricted && ' You see only requests for keys that you may read, and no other user.',
    ),
  ];
}

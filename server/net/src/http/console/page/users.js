// Users, their roles, and what each role may do. A user without the role root sees only itself.

import { callCluster, session } from './api.js';
import { escaped, nameText, prefixOf, rangeText } from './bytes.js';
import { badge, form, go, h, href, notice, table, textInput } from './dom.js';
import { count } from './format.js';

/** Each row takes a call. */
const ROWS_MAX = 200;
const RIGHTS = { READ: 'read', WRITE: 'write', READWRITE: 'read and write' };

export async function showUsers(root, { parameters, signal }) {
  const ask = (path, request = {}) => callCluster(`v3/auth/${path}`, request, signal);
  const field = textInput('name', parameters.name, { placeholder: 'all users and roles' });
  root.append(
    h('h1', {}, 'Users'),
    session.login ? '' : notice('warning', 'Authentication is disabled', 'Every client may do everything.'),
    form(
      'form.bar',
      () => go(href('users', { name: field.value })),
      h('label.wide', {}, 'Name', field),
      h('button.primary', { id: 'search' }, 'Search'),
    ),
  );

  const all = await Promise.all([ask('user/list'), ask('role/list')]).catch((error) => {
    if (!error.isDenied) throw error;
  });
  const [{ users = [] }, { roles = [] }] = all ?? [
    { users: [session.user] },
    await ask('user/get', { name: session.user }),
  ];
  const [userNames, roleNames] = [users, roles].map((names) =>
    names.filter((it) => it.includes(parameters.name ?? '')),
  );
  const rowsOf = (names, cell) =>
    Promise.all(names.slice(0, ROWS_MAX).map(async (name) => [h('strong.key', {}, nameText(name)), await cell(name)]));
  const [userRows, roleRows] = await Promise.all([
    rowsOf(userNames, async (name) => rolesCell((await ask('user/get', { name })).roles ?? [])),
    // The role root need not exist.
    rowsOf(roleNames, async (role) => (role === 'root' ? 'everything' : rightsCell(await ask('role/get', { role })))),
  ]);
  const cut = (names) =>
    names.length > ROWS_MAX ? h('p.faint', {}, `These are the first ${ROWS_MAX} of ${count(names.length)}.`) : '';
  root.append(
    all ? '' : h('p.faint', {}, 'Only a user with the role root sees other users.'),
    table('Users', ['User', 'Roles'], userRows, 'There are no such users.'),
    cut(userNames),
    h('h2', {}, 'Roles'),
    table('Roles', ['Role', 'May'], roleRows, 'There are no such roles.'),
    cut(roleNames),
  );
}

const rolesCell = (roles) =>
  roles.length
    ? h(
        'div.chips',
        {},
        roles.map((role) => badge('neutral', nameText(role))),
      )
    : h('span.faint', {}, 'none');

function rightsCell({ perm = [] }) {
  if (!perm.length) return h('span.faint', {}, 'nothing');
  return perm.map((right) => {
    const prefix = prefixOf(right);
    const address = prefix !== undefined && href('keys', { prefix: escaped(prefix) });
    return h(
      'div',
      {},
      `${RIGHTS[right.permType ?? 'READ']} `,
      h(address ? 'a.key' : 'code', { href: address }, rangeText(right)),
    );
  });
}

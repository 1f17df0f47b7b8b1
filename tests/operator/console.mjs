// The console in Chromium, against a real member. `tests/system/tests/console.rs` runs this file. By hand:
//   DAYMARK_BIN=~/.cache/daymark-target/release/daymark node tests/operator/console.mjs

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import { createServer, get } from 'node:http';
import { before, it } from 'node:test';

import { browser, fitsBothWidths, group, open, post, rows, shows, showsRows } from './browser.mjs';
import { base64, eventually, freePort, prepare } from './members.mjs';

const MARKUP = '<img src=x onerror="document.title=1"><b>bold</b>';
const PUT = { success: [{ request_put: { key: base64('intruder'), value: base64('x') } }] };

const showsLines = (page, selector, expected) =>
  eventually(async () => assert.deepEqual(await page.locator(`.lines ${selector}`).allTextContents(), expected));
const button = (page, name) => page.getByRole('button', { name, exact: true });

group('one member', () => {
  let m;
  before(async () => {
    [m] = await prepare('m');
    m.withConsole(365).flags.push('--max-txn-ops=10000', '--host-whitelist=127.0.0.1,console.example');
    await m.start().ready();
  });

  it('pages through keys and folders, and measures them', async (t) => {
    // More keys than one call of the member measures.
    for (let part = 0; part < 12; part++) {
      const put = (index) => ({
        key: base64(`many/big/${String(5000 * part + index).padStart(5, '0')}`),
        value: base64('123456'),
      });
      await m.call('kv/txn', { success: Array.from({ length: 5000 }, (_, index) => ({ request_put: put(index) })) });
    }
    await Promise.all([m.put('many/a', ''), m.put('many/small/1', 'x'.repeat(988)), m.put('many0', 'outside')]);
    const page = await open(t, `${m.console}/#keys?prefix=many/`);
    await showsRows(
      page,
      'Keys',
      [0, 1],
      [
        ['a', ''],
        ['big/', '60,000'],
        ['small/', '1'],
      ],
    );
    const names = (first) => Array.from({ length: 50 }, (_, index) => [String(first + index).padStart(5, '0')]);
    await page.getByRole('link', { name: 'big/' }).click();
    await showsRows(page, 'Keys', [0], names(0));
    await page.getByRole('link', { name: 'Next page' }).click();
    await showsRows(page, 'Keys', [0], names(50));
    await eventually(async () => assert.equal(await page.evaluate(() => document.activeElement.id), 'next'));
    await page.keyboard.press('Enter');
    await showsRows(page, 'Keys', [0], names(100));
    await page.getByRole('link', { name: 'Previous page' }).click();
    await showsRows(page, 'Keys', [0], names(50));
    await page.keyboard.press('/');
    await page.keyboard.type('many/big/5999\n');
    await shows(page, /10 keys with this prefix/);

    await page.goto(`${m.console}/#space?prefix=many/`);
    await shows(page, /1.15 MiB in 60,002 keys/);
    const sizes = [
      ['many/big/', '60,000', '1.14 MiB'],
      ['many/small/', '1', '1000 B'],
      ['all other keys', '1', '6 B'],
    ];
    await showsRows(page, 'Prefixes', [0, 1, 2], sizes);
    assert.deepEqual((await rows(page, 'Largest keys'))[0], ['many/small/1', '1000 B']);
  });

  it('shows history and differences with exact numbers', async (t) => {
    await m.call('lease/grant', { ID: '9223372036854775807', TTL: 7200 });
    const first = await m.put('doc', '{"id":9007199254740993,"state":"new","tags":[]}');
    await m.put('doc', '{"id":9007199254740993,"state":"runs","tags":[]}');
    const last = await m.put('doc', '{"id":9007199254740995,"state":"runs","tags":[]}', {
      lease: '9223372036854775807',
    });
    const page = await open(t, `${m.console}/#key?key=doc`);
    await showsLines(page, 'div', ['{', '  "id": 9007199254740995,', '  "state": "runs",', '  "tags": []', '}']);
    await shows(page, /7fffffffffffffff\s+ends in/);
    await button(page, last).click();
    await showsLines(page, ':is(del, ins)', ['-   "id": 9007199254740993,', '+   "id": 9007199254740995,']);
    await page.getByLabel('Compare with').selectOption({ label: `revision ${first}` });
    await showsLines(page, 'del', ['-   "id": 9007199254740993,', '-   "state": "new",']);

    await m.put('text', 'a\nb\nc\nd');
    const changed = await m.put('text', 'b\nx\nc');
    await page.goto(`${m.console}/#key?key=text`);
    await button(page, changed).click();
    await showsLines(page, '> *', ['- a', '  b', '+ x', '  c', '- d']);

    const long = Array.from({ length: 20_000 }, (_, index) => `line ${index}`);
    await m.put('long', long.join('\n'));
    const shortened = await m.put('long', long.filter((_, index) => index % 9000 !== 1).join('\n'));
    await page.goto(`${m.console}/#key?key=long`);
    await button(page, shortened).click();
    await showsLines(page, ':is(del, ins)', ['- line 1', '- line 9001', '- line 18001']);
  });

  it('shows binary keys and markup as they are', async (t) => {
    await m.put(Buffer.from('odd/\xff\x00\\x41', 'latin1'), Buffer.from([0, 0xfe, 0x41]));
    await m.put(`odd/${MARKUP}`, MARKUP);
    await m.put('odd/größe 1+1&#%', '');
    const page = await open(t, `${m.console}/#keys?prefix=odd/&flat=1`);
    await showsRows(page, 'Keys', [0], [[MARKUP], ['größe 1+1&#%'], ['\\xff\\x00\\\\x41']]);
    for (const [name, pattern] of [
      ['bold', /<b>bold<\/b>\n*$/],
      ['größe', /The value is empty/],
      ['xff', /00000000 {2}00 fe 41 +\.\.A/],
    ]) {
      await page.goto(`${m.console}/#keys?prefix=odd/&flat=1`);
      await page.getByRole('link', { name }).click();
      await shows(page, /History/);
      await shows(page, pattern);
      assert.equal(await page.locator('main :is(img, b)').count(), 0);
    }
    const [download] = await Promise.all([page.waitForEvent('download'), button(page, 'Download').click()]);
    assert.deepEqual([...readFileSync(await download.path())], [0, 0xfe, 0x41]);
  });

  it('lets no character hide or reverse a text', async (t) => {
    const [reversed, shown] = ['\u202eeslaf\u202c', '\\xe2\\x80\\xaeeslaf\\xe2\\x80\\xac'];
    await m.put('hidden/a', `"${reversed}"`);
    await m.put('hidden/a ', '');
    await m.call('bookmark/create', { name: reversed, key: base64('hidden/a') });
    await m.call('auth/role/add', { name: reversed });
    const page = await open(t, `${m.console}/#keys?prefix=hidden/`);
    await showsRows(page, 'Keys', [0], [['a'], ['a\\x20']]);
    await page.getByRole('link', { name: 'a', exact: true }).click();
    await showsLines(page, 'div', [`"${shown}"`]);
    await page.goto(`${m.console}/#lag`);
    await showsRows(page, 'Bookmarks', [0], [[shown]]);
    await page.goto(`${m.console}/#users`);
    await showsRows(page, 'Roles', [0], [[shown]]);
    await m.call('bookmark/delete', { name: reversed });
    await m.call('auth/role/delete', { role: reversed });
  });

  it('shows leases, and who holds a lock or waits for it', async (t) => {
    const [first, second] = ['00000000000000ff', '00000000000000aa'];
    for (const ID of [0xff, 0xaa]) await m.call('lease/grant', { ID, TTL: 7200 });
    await m.call('lock/lock', { name: base64('queue/deploy'), lease: 0xff });
    // As the client library names its keys.
    await m.put('queue/deploy/aa-0', '', { lease: 0xaa });
    await m.put('queue/other/aa0', '', { lease: 0xaa });
    const page = await open(t, `${m.console}/#locks`);
    await showsRows(page, 'Locks', [0, 1, 5, 6], [['queue/deploy', first, '1', second]]);
    await page.goto(`${m.console}/#keys?prefix=queue/deploy/`);
    await showsRows(
      page,
      'Keys',
      [0, 5],
      [
        ['aa-0', second],
        ['ff', first],
      ],
    );
    await page.getByRole('link', { name: second }).click();
    await showsRows(page, 'Keys', [0], [['queue/deploy/aa-0'], ['queue/other/aa0']]);
    await fitsBothWidths(page, 'lease');
    await m.call('lease/revoke', { ID: 0xff });
    await page.goto(`${m.console}/#leases`);
    await showsRows(
      page,
      'Leases',
      [0, 2, 3],
      [
        [second, '2 hours', '2'],
        ['7fffffffffffffff', '2 hours', '1'],
      ],
    );
    await page.goto(`${m.console}/#leases?id=ff`);
    await shows(page, /The lease 0+ff has ended/);
  });

  it('names the prefix and the client behind a load', async (t) => {
    const page = await open(t, `${m.console}/#top?order=REQUESTS&prefix=flood/&hosts=1`);
    await eventually(async () => {
      for (let index = 0; index < 100; index++) await m.put(`flood/busy/${index % 10}`, 'x');
      assert.match((await rows(page, 'Prefix'))[0].join(' '), /^flood\/\S* .* 127.0.0.1 Put$/);
    });
    await page.getByRole('link', { name: '127.0.0.1' }).first().click();
    await shows(page, /client 127.0.0.1 ×/);
  });

  it('finds the history of a deleted key, up to a compaction', async (t) => {
    const remove = () => m.call('kv/deleterange', { key: base64('gone') });
    await m.put('gone', 'one');
    const second = await m.put('gone', 'two');
    await remove();
    await m.put('gone', 'three');
    await remove();
    const page = await open(t, `${m.console}/#key?key=gone`);
    await showsRows(page, 'History', [1], [['deleted'], ['created']]);
    await button(page, 'Search for an earlier key of this name').click();
    await showsRows(page, 'History', [1], [['deleted'], ['created'], ['deleted'], ['changed'], ['created']]);
    await button(page, 'Search for an earlier key of this name').click();
    await shows(page, /This is the whole history/);
    await m.call('kv/compaction', { revision: second });
    await page.reload();
    await showsRows(page, 'History', [1], [['deleted'], ['created']]);
    await button(page, 'Search for an earlier key of this name').click();
    await shows(page, /Older history has been compacted/);
    assert.equal((await rows(page, 'History')).length, 4);
    await page.goto(`${m.console}/#watch?from=1`);
    await shows(page, /This revision has been compacted/);
  });

  it('plots what happened before the page was opened', async (t) => {
    await eventually(async () => {
      const { columns, rows: samples } = await (await post(m, 'api/samples')).json();
      assert.ok(samples.at(-1)[columns.indexOf('keys')] > 60_000);
    });
    const page = await open(t, `${m.console}/#plots`, { colorScheme: 'dark' });
    await shows(page, /Keys\s+60,0\d\d/);
    await page.getByRole('img', { name: /^Writes a second: at most [1-9]/ }).press('ArrowLeft');
    await shows(page, /Writes a second\s+[\d.,]+ at \d\d:/);
    assert.equal(await page.evaluate(() => getComputedStyle(document.body).backgroundColor), 'rgb(17, 21, 28)');
  });

  it('watches over TLS, and misses nothing in a restart', async (t) => {
    const page = await open(t, `${m.secureConsole}/#watch?prefix=seen/`);
    await shows(page, /live/);
    await m.put('seen/1', MARKUP);
    await m.put('unseen', '');
    await showsRows(page, 'Events', [2, 3, 4], [['created', 'seen/1', MARKUP]]);
    m.child.kill('SIGTERM');
    await once(m.child, 'exit');
    assert.doesNotMatch(m.log(), /calls have not ended/, 'an open watch does not delay the stop');
    await shows(page, /The member does not answer[^]*reconnecting/);
    await page.route('**/v3/watch', (route) => route.abort());
    await m.start().ready();
    await m.call('kv/deleterange', { key: base64('seen/1') });
    await page.unroute('**/v3/watch');
    await showsRows(
      page,
      'Events',
      [2, 3],
      [
        ['deleted', 'seen/1'],
        ['created', 'seen/1'],
      ],
    );
  });

  it('counts slow watchers, and ends its own watch', async (t) => {
    const page = await open(t, `${m.console}/#watch?prefix=seen/`);
    await shows(page, /live/);
    const endWatcher = await m.floodWatcher('large', 40);
    await page.getByRole('link', { name: 'Lag' }).click();
    await showsRows(page, 'Members', [3, 4], [['1', '1']]);
    await page.getByRole('link', { name: 'Top' }).click();
    await showsRows(page, 'Slow watchers', [0, 2, 3], [['large', 'm', 'its client']]);
    endWatcher();
  });

  it('is read-only, also for a program', async (t) => {
    const page = await open(t, `${m.console}/#key?key=doc`);
    await shows(page, /read-only[^]*History/);
    assert.equal(await button(page, 'Edit').count(), 0);
    const key = { key: base64('intruder') };
    for (const path of [
      'kv/txn',
      'kv/put',
      'kv/deleterange',
      'kv/compaction',
      'lease/grant',
      'bookmark/delete',
      'bookmark/watch',
      'maintenance/snapshot',
      'maintenance/alarm',
      'cluster/member/add',
      'auth/user/add',
      'lock/lock',
    ]) {
      assert.equal((await post(m, `v3/${path}`, { ...key, ...PUT })).status, 403, path);
    }
    for (const path of ['v3beta/kv/put', 'v3/kv/%70ut', 'v3/kv//put'])
      assert.equal((await post(m, path, key)).status, 404, path);
    assert.equal(await m.get('intruder'), undefined);
    assert.equal((await fetch(`${m.console}/metrics`)).status, 404);
    assert.equal((await fetch(`${m.client}/app.js`)).status, 404);
    assert.equal((await post(m, 'api/space', { prefix: '?' })).status, 400);
    for (const request of [{ key: '?' }, { key: base64('doc'), after: '-1' }, { key: base64('doc'), after: 1 }, []])
      assert.equal((await post(m, 'api/object', request)).status, 400);
    assert.equal((await post(m, 'api/events', { events: Array(26).fill({}) })).status, 400);
    const first = await post(m, 'api/keys', { prefix: base64('many/small/'), from: base64('a') });
    assert.equal((await first.json()).heads.length, 1);
    const before = await post(m, 'api/space', { prefix: base64('many/small/'), from: base64('a') });
    assert.equal((await before.json()).keys, 1);
  });

  it('edits and deletes with --console-allow-writes', async (t) => {
    m.environment.ETCD_CONSOLE_ALLOW_WRITES = 'true';
    await m.restart();
    const page = await open(t, `${m.console}/#keys?prefix=new/`);
    const save = async (value) => {
      await page.locator('textarea').fill(value);
      await button(page, 'Save').click();
    };
    await button(page, 'New key').click();
    await page.locator('#name').fill('new/ü');
    await fitsBothWidths(page, 'editor');
    await save('süß');
    await showsLines(page, 'div', ['süß']);
    await button(page, 'Edit').click();
    await m.put('new/ü', 'a\r\nb', { lease: '9223372036854775807' });
    await save('late');
    await shows(page, /The key has changed meanwhile/);
    await page.reload();
    await button(page, 'Edit').click();
    await save(`${await page.locator('textarea').inputValue()}c`);
    await showsRows(page, 'History', [2], [['5 B'], ['4 B'], ['5 B']]);
    const { value, lease } = await m.get('new/ü');
    assert.deepEqual([String(value), lease], ['a\r\nbc', '9223372036854775807']);
    await button(page, 'Delete').click();
    await page.getByRole('dialog').getByRole('button', { name: 'Delete' }).click();
    await shows(page, /This key does not exist/);

    await m.call('bookmark/create', { name: 'old', key: base64('x') });
    await page.goto(`${m.console}/#lag`);
    await showsRows(page, 'Bookmarks', [0], [['old']]);
    await button(page, 'Delete').click();
    await page.getByRole('dialog').getByRole('button', { name: 'Delete' }).click();
    await shows(page, /There are no bookmarks/);
    assert.equal((await post(m, 'v3/cluster/member/remove')).status, 403);
  });

  it('refuses other sites and unknown host names', async (t) => {
    const site = createServer((_, response) => response.end('<p>another site')).listen(await freePort(), '127.0.0.1');
    const page = await browser.newPage();
    t.after(() => page.close().then(() => site.close()));
    await page.goto(`http://127.0.0.1:${site.address().port}/`);
    await page.evaluate(
      async ([url, body]) => {
        await fetch(url, { method: 'POST', mode: 'no-cors', body }).catch(() => {});
        await fetch(url, { method: 'POST', headers: { 'content-type': 'application/json' }, body }).catch(() => {});
      },
      [`${m.console}/v3/kv/txn`, JSON.stringify(PUT)],
    );
    assert.equal((await post(m, 'v3/kv/txn', PUT, { origin: 'http://other.example' })).status, 403);
    assert.equal(await m.get('intruder'), undefined);
    assert.equal((await post(m, 'v3/kv/txn', PUT, { origin: m.console })).status, 200);

    for (const [host, status] of [
      ['other.example', 421],
      ['console.example:1', 200],
      ['localhost', 200],
    ]) {
      const [response] = await once(get(m.console, { headers: { host } }), 'response');
      assert.equal(response.resume().statusCode, status, host);
      assert.match(response.headers['content-security-policy'], /default-src 'none'.*frame-ancestors 'none'/);
    }
  });

  it('shows tenants, and their client names as text', async (t) => {
    const page = await open(t, `${m.console}/#members`);
    await shows(page, /The cluster is healthy/);
    assert.equal(await page.locator('#to-tenants').count(), 0);
    await m.fillTenant('amber', 100, { quota_bytes: 100_000, client_names: [MARKUP] });
    await m.fillTenant('blue', 85_000, { quota_bytes: 100_000 });
    await shows(page, /80 % or more of the quota: blue/);
    await page.locator('#to-tenants').click();
    const [amber, blue] = [[`amber\nfor ${MARKUP}`], ['blue']];
    await showsRows(page, 'Tenants', [0], [blue, amber]);
    await fitsBothWidths(page, 'tenants');
    await page.getByLabel('Order by').selectOption('NAME');
    await showsRows(page, 'Tenants', [0], [amber, blue]);
    assert.equal(await page.locator('main img, main b').count(), 0);
  });

  it('leads from a large delete to the command that undoes it, also in a tenant', async (t) => {
    const inAmber = { 'daymark-tenant': 'amber' };
    const keys = Array.from({ length: 120 }, (_, index) => `it's/${index}${index ? '' : 'x'.repeat(300)}`);
    await m.call('kv/txn', { success: keys.map((key) => ({ request_put: { key: base64(key) } })) }, inAmber);
    const { header } = await m.call('kv/deleterange', { key: base64("it's/"), range_end: base64("it's0") }, inAmber);
    const page = await open(t, `${m.console}/#plots`);
    await shows(page, /127.0.0.1:\d+ deleted 120 keys in the tenant amber/);
    await fitsBothWidths(page, 'timeline');
    await page.getByRole('link', { name: "it's/*" }).click();
    const command = `daymark undo 'it'\\''s/' --prefix --revision ${header.revision} --tenant amber`;
    await showsRows(page, 'Revisions', [2, 4], [['120 deleted', command]]);
    await page.locator('#show').click();
    await showsRows(page, 'Revisions', [2], [['120 deleted'], ['120 created']]);
    await shows(page, /in the tenant amber[^]*\d\d:\d\d:\d\d[^]*it's\/0x+…x+\s/);
    await fitsBothWidths(page, 'history');
    execFileSync('bash', ['-c', `${command.replace('daymark', '"$DAYMARK_BIN"')} --apply --endpoints ${m.client}`]);
    await page.locator('#to-keys').click();
    await showsRows(
      page,
      'Keys',
      [0, 1],
      [
        ["it's/", '120'],
        ['k', ''],
      ],
    );
    await page.locator('#to-watch').click();
    await shows(page, /live/);
    await m.put('outside', '');
    await m.call('kv/put', { key: base64('inside') }, inAmber);
    await showsRows(page, 'Events', [3], [['inside']]);
    await eventually(async () => assert.match((await rows(page, 'Events'))[0][0], /^\d\d:\d\d:\d\d(Z|[+-]\d\d:\d\d)$/));
    await page.locator('#tenant').click();
    await shows(page, /Sum of quotas/);
    assert.equal(await page.locator('#tenant').count(), 0);
  });

  it('needs a login, and keeps to the rights of the user', async (t) => {
    for (const name of ['root', 'alice']) await m.call('auth/user/add', { name, password: `${name}'s` });
    await m.call('auth/user/grant', { user: 'root', role: 'root' });
    await m.call('auth/role/add', { name: 'reader' });
    await m.call('auth/role/grant', {
      name: 'reader',
      perm: { key: base64('many/small/'), range_end: base64('many/small0') },
    });
    await m.call('auth/user/grant', { user: 'alice', role: 'reader' });
    const page = await open(t, `${m.console}/#members`);
    await page.locator('#to-tenants').waitFor();
    await m.call('auth/enable');
    await page.getByLabel('Password').waitFor();
    assert.doesNotMatch(await page.locator('body').innerText(), /healthy|Members/);
    for (const path of [
      'api/cluster',
      'api/samples',
      'api/space',
      'api/keys',
      'api/locks',
      'api/object',
      'api/events',
      'v3/load/top',
      'v3/lease/leases',
      'v3/tenant/list',
      'v3/auth/user/list',
      'v3/kv/range',
      'v3/kv/txn',
      'v3/watch',
      'v3/bookmark/list',
    ]) {
      assert.match(await (await post(m, path)).text(), /^{"code":3,"message":"etcdserver: user name is empty"}$/, path);
      assert.equal((await post(m, path, {}, { authorization: 'wrong.1' })).status, 401, path);
    }

    await fitsBothWidths(page, 'login');
    await page.keyboard.type('alice');
    await page.keyboard.press('Tab');
    await page.keyboard.type('wrong\n');
    await shows(page, /The user or the password is wrong/);
    await page.getByLabel('Password').fill("alice's");
    await page.keyboard.press('Enter');
    await shows(page, /The cluster is healthy/);
    const authorization = await page.evaluate(() => JSON.parse(sessionStorage.user).token);
    const key = base64('doc');
    assert.equal((await post(m, 'api/object', { key, after: '1' }, { authorization })).status, 403);
    assert.equal((await post(m, 'api/events', { events: [{ key, revision: '1' }] }, { authorization })).status, 403);
    assert.doesNotMatch(await page.locator('body').innerText(), /Tenants|blue/);
    await page.goto(`${m.console}/#tenants`);
    await shows(page, /Only a user with the role root sees the tenants/);
    await page.goto(`${m.console}/#users`);
    await showsRows(page, 'Users', [0, 1], [['alice', 'reader']]);
    await showsRows(page, 'Roles', [0, 1], [['reader', 'read many/small/*']]);
    await page.goto(`${m.console}/#leases?id=aa`);
    await shows(page, /You may not read all of them/);
    for (const [name, pattern] of [
      ['keys', /1 key with this prefix/],
      ['space', /1000 B in 1 key/],
      ['locks', /Nobody holds a lock/],
      ['watch', /live/],
    ]) {
      await page.goto(`${m.console}/#${name}?prefix=many/`);
      await shows(page, /lacks the permission/);
      await page.getByRole('link', { name: 'many/small/*' }).click();
      await shows(page, pattern);
    }
    assert.equal((await post(m, 'api/space', { prefix: base64('many/') }, { authorization })).status, 403);
    assert.equal((await post(m, 'v3/kv/txn', PUT, { authorization })).status, 403);
    await button(page, 'Log out alice').click();
    await page.reload();
    await page.getByLabel('Password').waitFor();
  });
});

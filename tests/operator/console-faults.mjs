// The console names the cause of real faults of a cluster. `tests/system/tests/console.rs` runs this file.

import assert from 'node:assert/strict';
import { execFile, execFileSync } from 'node:child_process';
import { before, it } from 'node:test';

import { fitsBothWidths, group, open, post, shows, showsRows } from './browser.mjs';
import { base64, eventually, freePort, mayMount, prepare, startAll } from './members.mjs';

/** Waits until the console of a member has a finding of this kind, and the same remedies as `daymark status`. */
const agreesWithStatus = (member, kind) =>
  eventually(async () => {
    const command = ['status', '-w', 'json', '--endpoints', member.client];
    const output = await new Promise((resolve) => execFile(process.env.DAYMARK_BIN, command, (_, out) => resolve(out)));
    const [ofStatus, ofConsole] = [JSON.parse(output), await (await post(member, 'api/cluster')).json()].map(
      ({ findings }) => findings.map((it) => [it.kind, it.severity, it.remedy]),
    );
    assert.deepEqual(ofConsole, ofStatus);
    assert.ok(
      ofConsole.some(([it]) => it === kind),
      `${kind}: ${output}`,
    );
  });

group('a cluster with faults', () => {
  let a, b, c;
  before(async () => {
    [a, b, c] = await prepare('a', 'b', 'c');
    a.withConsole();
    b.hasSmallDisk = mayMount();
    await startAll([a, b, c]);
  });

  it('shows all members, also those without a console', async (t) => {
    const page = await open(t, a.console);
    await shows(page, /The cluster is healthy/);
    const { members } = await a.call('cluster/member/list');
    const expected = members.map(({ name, ID }) => [`${name}\n${BigInt(ID).toString(16)}`, 'healthy']).sort();
    await showsRows(page, 'Members', [0, 1], expected);
    await fitsBothWidths(page, 'three-members');
    await assert.rejects(fetch(b.console));
  });

  it('plots all members, and tells of their election', async (t) => {
    const page = await open(t, `${a.console}/#plots?minutes=5`);
    await shows(page, /[abc] leads, in term \d+/);
    // Only a member without a console serves calls.
    await eventually(async () => {
      await c.call('kv/range', { key: base64('plotted') });
      assert.equal(await page.getByRole('img', { name: /^Requests a second: at most (0\.\d|[1-9])/ }).count(), 1);
    });
    await fitsBothWidths(page, 'plots-of-three');
    await page.locator('#member').selectOption('b');
    await page.getByRole('img', { name: /^Requests a second: at most 0$/ }).waitFor();
  });

  it('names consumers that lag or are lost', async (t) => {
    const range = { key: base64('jobs/'), range_end: base64('jobs0') };
    await a.call('bookmark/create', { name: 'slow', ...range, max_lag: { revisions: 4 } });
    await a.call('bookmark/create', { name: 'gone', ...range, max_lag: { revisions: 1 } });
    await a.call('bookmark/create', { name: 'fine', key: base64('quiet') });
    for (const job of [1, 2, 3]) await a.put(`jobs/${job}`, 'waits');
    const page = await open(t, a.console);
    await shows(page, /The consumer of the bookmark "slow" lags by 3 revisions/);
    await shows(page, /The consumer of the bookmark "gone" has lagged too far/);
    await agreesWithStatus(a, 'bookmark-lost');
    await page.getByRole('link', { name: 'Lag' }).click();
    await showsRows(
      page,
      'Bookmarks',
      [0, 1, 2, 3],
      [
        ['gone', 'lost', 'jobs/*', ''],
        ['slow', 'lags', 'jobs/*', '3'],
        ['fine', 'new', 'quiet', '0'],
      ],
    );
    await showsRows(
      page,
      'Members',
      [0, 2],
      [
        ['a', '0'],
        ['b', '0'],
        ['c', '0'],
      ],
    );
  });

  it('names certificates that end', async (t) => {
    const page = await open(t, a.console);
    await c.withConsole(10).restart();
    await shows(page, /The certificate for clients of c expires in (9|10) days/);
    await c.withConsole(0).restart();
    await shows(page, /The certificate for clients of c has expired/);
    await agreesWithStatus(a, 'certificate-expired');
    await c.withConsole(365).restart();
  });

  it('names a full disk', { skip: !mayMount() && 'a full disk needs the right to mount' }, async (t) => {
    b.fillDisk();
    await shows(await open(t, a.console), /The disk of b is full. b refuses writes/);
    await agreesWithStatus(a, 'disk-full');
  });

  it('explains an alarm, a lost member and a lost quorum', async (t) => {
    const page = await open(t, a.console);
    await eventually(() => a.call('maintenance/alarm', { action: 'ACTIVATE', memberID: '1', alarm: 'NOSPACE' }));
    await shows(page, /The data has reached its quota/);
    await b.kill();
    await shows(page, /b is down/);
    await agreesWithStatus(a, 'member-down');
    await c.kill();
    await shows(page, /no quorum.*\s+It needs 2 of its 3 voters, and has 1.*\s+Remedy: .*--force-new-cluster/);
    await agreesWithStatus(a, 'quorum-lost');
    await fitsBothWidths(page, 'faults');
    await page.goto(`${a.console}/#keys`);
    await showsRows(page, 'Keys', [0, 1], [['jobs/', '3']]);
  });

  it('explains a wrong --initial-cluster on a member that waits', async (t) => {
    const [x, y, z] = await prepare('x', 'y', 'z');
    z.withConsole().flags.push('--initial-cluster', `x=${x.peer},y=http://127.0.0.1:${await freePort()},z=${z.peer}`);
    // After the others, it would refuse to start.
    z.start();
    await eventually(() => fetch(z.console));
    await startAll([x.withConsole(), y]);
    await shows(await open(t, z.console), /Wrong --initial-cluster: z is in another cluster than x/);
    await shows(await open(t, x.console), /Wrong --initial-cluster: z started with other --initial flags/);
    assert.equal((await post(z, 'v3/kv/range', { key: base64('a'), serializable: true })).status, 503);
  });
});

group('a cluster with a member down', () => {
  // For each page: its parameters, and what it shows once it has its data.
  const PAGES = {
    members: ['', /c is down/],
    keys: ['', /jobs\//],
    key: ['key=jobs/2a', /a value/],
    watch: ['prefix=jobs/', /No change yet/],
    changes: ['prefix=jobs/', /jobs\/2a/],
    tenants: ['', /blue/],
    top: ['', /Methods/],
    lag: ['', /reader/],
    leases: ['', /jobs\/2a/],
    locks: ['', /jobs/],
    users: ['', /alice/],
    space: ['prefix=jobs/', /in 1 key/],
    plots: ['', /Not counted: c\.[^]*Requests a second[^]*b has started/],
  };
  let a;
  before(async () => {
    const members = await prepare('a', 'b', 'c');
    a = members[0].withConsole();
    await startAll(members);
    await a.call('lease/grant', { ID: 0x2a, TTL: 3600 });
    await a.call('kv/put', { key: base64('jobs/2a'), value: base64('a value'), lease: 0x2a });
    await a.call('bookmark/create', { name: 'reader', key: base64('quiet') });
    await a.call('auth/user/add', { name: 'alice', options: { no_password: true } });
    execFileSync(process.env.DAYMARK_BIN, ['tenant', 'create', 'blue', '--allow-unprotected', '--endpoints', a.client]);
    await members[2].kill();
    await eventually(() => a.put('elected', ''));
  });

  it('leaves out no page', async () => {
    const app = await (await fetch(`${a.console}/app.js`)).text();
    const names = [...app.matchAll(/\['(\w+)', \{ title:/g)].map(([, name]) => name);
    assert.deepEqual(Object.keys(PAGES), names);
  });

  for (const [name, [parameters, content]] of Object.entries(PAGES)) {
    it(`shows the page ${name}`, async (t) => {
      const page = await open(t, `${a.console}/#${name}?${parameters}`);
      await shows(page, /\d problem/);
      await shows(page, content);
      // The frame catches the errors of a page, and shows them here.
      assert.equal((await page.locator('main [role=alert], #connection').allInnerTexts()).join(''), '');
    });
  }
});

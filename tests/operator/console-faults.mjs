// The console names the cause of real faults of a cluster. `tests/tests/console.rs` runs this file.

import assert from 'node:assert/strict';
import { before, it } from 'node:test';

import { group, open, post, shows, showsRows } from './browser.mjs';
import { base64, eventually, freePort, mayMount, prepare, startAll } from './members.mjs';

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
    await assert.rejects(fetch(b.console));
  });

  it('names consumers that lag or are lost', async (t) => {
    const range = { key: base64('jobs/'), range_end: base64('jobs0') };
    await a.call('bookmark/create', { name: 'slow', ...range, max_lag: { revisions: 4 } });
    await a.call('bookmark/create', { name: 'gone', ...range, max_lag: { revisions: 1 } });
    await a.call('bookmark/create', { name: 'fine', key: base64('quiet') });
    for (const job of [1, 2, 3]) await a.put(`jobs/${job}`, 'waits');
    const page = await open(t, a.console);
    await shows(page, /The consumer of the bookmark slow lags\s+It is 3 revisions/);
    await shows(page, /The bookmark gone is lost/);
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
    await shows(page, /The server certificate of c expires in (9|10) days/);
    await c.withConsole(0).restart();
    await shows(page, /The server certificate of c expired \d+ seconds? ago/);
  });

  it('names a full disk', { skip: !mayMount() && 'a full disk needs the right to mount' }, async (t) => {
    b.fillDisk();
    await shows(await open(t, a.console), /The disk of b is nearly full: it refuses writes/);
  });

  it('explains an alarm, a lost member and a lost quorum', async (t) => {
    const page = await open(t, a.console);
    await eventually(() => a.call('maintenance/alarm', { action: 'ACTIVATE', memberID: '1', alarm: 'NOSPACE' }));
    await shows(page, /The quota is reached/);
    await b.kill();
    await shows(page, /b does not answer/);
    await c.kill();
    await shows(page, /The quorum is lost.*\s+This member reaches 1 of 3 voters, and 2 are needed/);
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
    await shows(await open(t, z.console), /Another cluster answers at the address of x\s.*--initial-cluster/s);
    await shows(await open(t, x.console), /Another cluster answers at the address of z/);
    assert.equal((await post(z, 'v3/kv/range', { key: base64('a'), serializable: true })).status, 503);
  });
});

// The alert rules and the dashboard in a real Prometheus that scrapes real members. `tests/system/tests/console.rs` runs this
// file. Alerts that need minutes or hours are in `alerts-test.yml`.

import assert from 'node:assert/strict';
import { spawnSync } from 'node:child_process';
import { randomBytes } from 'node:crypto';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, before, describe, it } from 'node:test';
import { fileURLToPath } from 'node:url';

import { TOOLS, base64, eventually, freePort, killAll, mayMount, prepare, run, scratch, startAll } from './members.mjs';

const file = (path) => fileURLToPath(new URL(path, import.meta.url));
const [JOB, OTHER_JOB, REPLICA_JOB] = ['any-name', 'other', 'replicas'];
/** `daymark backup run` has this metric, and no member. */
const OF_BACKUPS = 'daymark_backup_last_success_timestamp_seconds';
/** A member has this metric only while its peers would refuse its certificate. */
const OF_REFUSALS = 'daymark_certificate_refused';

let a, b, c, single, replica, proxy, prometheus;

async function ask(path, parameters = {}) {
  const answer = await (await fetch(`http://${prometheus}/api/v1/${path}?${new URLSearchParams(parameters)}`)).json();
  assert.equal(answer.status, 'success', `${parameters.query}: ${answer.error}`);
  return answer.data;
}

const series = async (query) => (await ask('query', { query })).result;
const rules = async () => (await ask('rules')).groups.flatMap((group) => group.rules);
const instance = (member) => new URL(member.client).host;

/** Waits until an alert is pending or fires for exactly one subject, which has these labels. */
const alerts = (name, labels) =>
  eventually(async () => {
    const found = (await ask('alerts')).alerts.filter((alert) => alert.labels.alertname === name);
    assert.equal(found.length, 1, `${name}: ${JSON.stringify(found)}`);
    assert.deepEqual(found[0].labels, { ...found[0].labels, job: JOB, ...labels });
    assert.doesNotMatch(found[0].annotations.summary, /error|no value| {2}| \./);
  });

function dashboardQueries() {
  const { panels } = JSON.parse(readFileSync(file('../../monitoring/dashboard.json')));
  const queries = panels.flatMap(({ targets = [] }) => targets.map(({ expr }) => expr));
  assert.ok(queries.length > 20);
  return queries.map((query) => query.replaceAll('$job', JOB).replaceAll('$__rate_interval', '1m'));
}

describe('monitoring', () => {
  before(async () => {
    [a, b, c] = await prepare('a', 'b', 'c');
    a.withConsole(365);
    [single] = await prepare('single');
    await startAll([a, b, c, single]);
    [replica] = await prepare('replica');
    await eventually(() => a.put('/daymark/fleet/cells/cell', JSON.stringify({ endpoints: [single.client] })));
    proxy = `http://127.0.0.1:${await freePort()}`;
    const flags = [`--endpoints=${a.client}`, `--listen-client-urls=${proxy}`];
    run([process.env.DAYMARK_BIN, 'proxy', ...flags], join(scratch, 'proxy.log'));
    const configuration = join(scratch, 'prometheus.yml');
    writeFileSync(
      configuration,
      JSON.stringify({
        global: { scrape_interval: '1s', evaluation_interval: '1s' },
        rule_files: [file('../../monitoring/alerts.yml')],
        scrape_configs: [
          [JOB, [a, b, c]],
          [OTHER_JOB, [single]],
          [REPLICA_JOB, [replica]],
        ].map(([name, members]) => ({ job_name: name, static_configs: [{ targets: members.map(instance) }] })),
      }),
    );
    prometheus = `127.0.0.1:${await freePort()}`;
    run(
      [
        join(TOOLS, 'prometheus/prometheus'),
        `--config.file=${configuration}`,
        `--web.listen-address=${prometheus}`,
        `--storage.tsdb.path=${join(scratch, 'series')}`,
      ],
      join(scratch, 'prometheus.log'),
    );
  });
  after(killAll);

  it('passes the tests of promtool, which name every alert', async () => {
    const done = spawnSync(join(TOOLS, 'prometheus/promtool'), ['test', 'rules', file('alerts-test.yml')], {
      encoding: 'utf8',
    });
    assert.equal(done.status, 0, done.stdout + done.stderr);
    const [tests, manual] = ['alerts-test.yml', '../../docs/guides/monitoring.md'].map((path) =>
      readFileSync(file(path), 'utf8'),
    );
    for (const { name, labels, annotations } of await eventually(rules)) {
      assert.ok(tests.includes(`"${name}"`) && manual.includes(`\`${name}\``), `${name} has a test and is documented`);
      assert.ok(labels.severity && annotations.summary && annotations.remedy, name);
    }
  });

  it('has data for every panel', async () => {
    await a.call('bookmark/create', { name: 'reader', key: base64('job') });
    await eventually(() => a.fillTenant('blue', 100, { quota_bytes: 100_000 }));
    await eventually(async () => {
      await a.put('other', 'value');
      for (const query of dashboardQueries().filter((it) => !it.includes(OF_BACKUPS))) {
        assert.ok(
          (await series(query)).some(({ value }) => value[1] !== 'NaN'),
          query,
        );
      }
    });
  });

  it('is silent while the cluster is healthy', async () => {
    await eventually(async () =>
      assert.equal((await series('count_over_time(etcd_server_has_leader[5m]) > 3')).length, 4),
    );
    for (const { name, health, state } of await rules()) {
      assert.equal(health, 'ok', name);
      // The disk of a busy machine may really be slow.
      if (name !== 'DaymarkSlowSyncs') assert.equal(state, 'inactive', name);
    }
  });

  it('alerts for consumers that lag or are lost', async () => {
    await a.call('bookmark/create', { name: 'strict', key: base64('job'), max_lag: { revisions: 1 } });
    await a.put('job', '1');
    await a.put('job', '2');
    await alerts('DaymarkBookmarkLost', {});
    // Events with the previous value hold twice as much as is written.
    await single.call('bookmark/create', { name: 'away', key: base64('large'), prev_kv: true });
    const endWatcher = await single.floodWatcher('large', 66);
    await alerts('DaymarkBookmarkLagging', { job: OTHER_JOB, name: 'away' });
    await alerts('DaymarkSlowWatchers', { job: OTHER_JOB });
    endWatcher();
  });

  it('alerts for a tenant at its quota', async () => {
    await a.fillTenant('blue', 85_000);
    await alerts('DaymarkTenantQuotaNearlyReached', {});
    await eventually(() => assert.rejects(a.fillTenant('blue', 85_000), /space exceeded/));
    await alerts('DaymarkTenantQuotaReached', {});
  });

  it('alerts for certificates that end', async () => {
    await c.withConsole(10).restart();
    await alerts('DaymarkCertificateExpiresSoon', { instance: instance(c), use: 'server' });
    await c.withConsole(0).restart();
    await alerts('DaymarkCertificateExpires', { instance: instance(c), use: 'server' });
  });

  it('alerts for a full disk', { skip: !mayMount() && 'a full disk needs the right to mount' }, async () => {
    await single.kill();
    single.hasSmallDisk = true;
    (await single.start().ready()).fillDisk();
    await alerts('DaymarkDiskNearlyFull', { job: OTHER_JOB });
    await alerts('DaymarkDiskFull', { job: OTHER_JOB });
  });

  it('alerts for the quota', async () => {
    c.flags.push('--quota-backend-bytes=100000');
    await c.restart();
    await eventually(() => assert.rejects(c.put('filler', randomBytes(20_000)), /space exceeded/));
    await alerts('DaymarkQuotaReached', {});
    await alerts('DaymarkQuotaNearlyReached', { instance: instance(c) });
  });

  it('alerts for a replica that is cut off', async () => {
    const [voter] = await prepare('voter');
    await (await voter.start().ready()).call('replica/add', { peer_urls: [replica.peer] });
    replica.flags.push(`--initial-cluster=voter=${voter.peer},replica=${replica.peer}`);
    replica.flags.push('--initial-cluster-state=existing');
    await replica.start().ready();
    await voter.kill();
    await alerts('DaymarkReplicaBehind', { job: REPLICA_JOB, instance: instance(replica) });
    await voter.start().ready();
  });

  it('names only metrics that members or proxies have', async () => {
    const known = await ask('label/__name__/values');
    known.push(...(await (await fetch(`${proxy}/metrics`)).text()).match(/^daymark_proxy_\w+/gm));
    for (const query of [...dashboardQueries(), ...(await rules()).map((rule) => rule.query)]) {
      await series(query);
      const names = query.match(/\b(etcd|daymark|process|grpc_server)_\w+/g);
      names.forEach((name) => assert.ok([...known, OF_BACKUPS, OF_REFUSALS].includes(name), name));
    }
  });

  it('alerts for a killed member and a lost quorum', async () => {
    const { header } = await c.call('maintenance/status');
    await c.kill();
    await alerts('DaymarkMemberDown', { instance: instance(c) });
    await alerts('DaymarkMemberLost', { Remote: BigInt(header.member_id).toString(16) });
    await b.kill();
    await alerts('DaymarkNoLeader', { instance: instance(a) });
    (await rules()).forEach(({ name, lastError }) => assert.equal(lastError, undefined, name));
  });
});

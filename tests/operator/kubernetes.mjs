// The console with the objects of a real kube-apiserver, and each of its pages on a desktop and on a phone.
// `tests/system/tests/console.rs` runs this file. With DAYMARK_PICTURES=DIRECTORY it leaves a picture of each page there.

import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { readFileSync, readdirSync } from 'node:fs';
import { join } from 'node:path';
import { before, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';

import { PASSWORD, createShop, rollOut, startApiServer } from './api-server.mjs';
import { fitsBothWidths, group, open, post, shows, showsRows } from './browser.mjs';
import { TOOLS, base64, eventually, kill, prepare } from './members.mjs';

/** The decoder leaves out what the API server writes as null. */
const withoutNulls = (text) => JSON.parse(text, (_, value) => value ?? undefined);

group('a store of Kubernetes', () => {
  let m, api;
  before(async () => {
    [m] = await prepare('m');
    await m.withConsole().start().ready();
    api = await startApiServer(m);
    await createShop(api);
  });

  async function decode(key, after) {
    const response = await post(m, 'api/object', { key, after, secrets: true, managedFields: true });
    assert.equal(response.status, 200);
    return (await response.json()).after;
  }

  it("decodes Kubernetes' samples of all stored kinds, with every field", async () => {
    const folder = join(TOOLS, 'kubernetes-samples');
    const names = readdirSync(folder).filter((name) => name.endsWith('.pb'));
    for (const name of names) {
      const { json, damage } = await decode(base64('sample'), await m.put('sample', readFileSync(join(folder, name))));
      assert.equal(damage, null, name);
      assert.deepEqual(withoutNulls(json), withoutNulls(readFileSync(join(folder, name.replace(/pb$/, 'json')))), name);
    }
    assert.ok(names.length > 120, `${names.length} samples`);
  });

  it('decodes what the API server stores as the API server does', async (t) => {
    const range = { key: base64('/registry/'), range_end: base64('/registry0'), keys_only: true };
    const { header, kvs } = await m.call('kv/range', range);
    const [resources, encodings] = [new Map(), { protobuf: 0, JSON: 0, CBOR: 0 }];
    for (const { key } of kvs) {
      const stored = await decode(key, header.revision);
      assert.ok(stored, atob(key));
      if (stored.isEncrypted) continue;
      const { apiVersion, kind, metadata } = JSON.parse(stored.json);
      // The API server's own notes of the addresses and ports that it has given out.
      if (kind === 'RangeAllocation') continue;
      // It stores definitions in a version that it no longer serves.
      if (stored.encoding === 'JSON' && apiVersion.endsWith('/v1beta1')) {
        assert.deepEqual(JSON.parse(stored.json), JSON.parse((await m.get(atob(key))).value));
        encodings.JSON++;
        continue;
      }
      const base = `${apiVersion === 'v1' ? '/api' : '/apis'}/${apiVersion}`;
      if (!resources.has(base)) resources.set(base, (await api(base)).resources);
      const { name } = resources.get(base).find((resource) => resource.kind === kind && !resource.name.includes('/'));
      const namespace = metadata.namespace ? `/namespaces/${metadata.namespace}` : '';
      const expected = withoutNulls(JSON.stringify(await api(`${base}${namespace}/${name}/${metadata.name}`)));
      // The API server may have changed the object meanwhile.
      const { json, encoding } = await decode(key, expected.metadata.resourceVersion);
      delete expected.metadata.resourceVersion;
      assert.deepEqual(withoutNulls(json), expected, atob(key));
      encodings[encoding]++;
    }
    t.diagnostic(JSON.stringify(encodings));
    assert.ok(encodings.protobuf > 100 && encodings.JSON > 10 && encodings.CBOR > 0, JSON.stringify(encodings));
  });

  it('shows a rollout by field, in Watch and in the history', async (t) => {
    const page = await open(t, `${m.console}/#watch?prefix=/registry/deployments/`);
    await shows(page, /live/);
    await rollOut(api);
    await shows(page, /Deployment shop\/web\s+~ metadata.generation: 1 -> 2\s+~ spec.replicas: 2 -> 3/);
    await fitsBothWidths(page, 'watch');
    await page.getByRole('link', { name: '/registry/deployments/shop/web' }).click();
    await shows(page, /spec.template.spec.containers\[name=web\].image\s+- \S+web:1.9.4\s+\+ \S+web:1.10.0/);
    await fitsBothWidths(page, 'difference');
    await page.getByLabel('Show as').selectOption('YAML');
    await shows(page, /- +replicas: 2\n\+ +replicas: 3/);
    await page.getByLabel('Compare with').selectOption('nothing');
    await shows(page, /apiVersion: apps\/v1\nkind: Deployment/);
    assert.doesNotMatch(await page.locator('.lines').innerText(), /manager: kubectl/);
    await fitsBothWidths(page, 'object');
    await page.getByLabel('Managed fields').check();
    await shows(page, /manager: kubectl/);
  });

  it('hides a Secret until it is asked for', async (t) => {
    const page = await open(t, `${m.console}/#watch?prefix=/registry/secrets/&from=1`);
    const hides = async () => assert.doesNotMatch(await page.content(), /correct.horse|Y29ycmVjdCBob3Jz/);
    await api('/api/v1/namespaces/shop/secrets/database', 'PATCH', { stringData: { password: `${PASSWORD} 2` } });
    await shows(page, /~ data.password: \(hidden\) -> \(hidden\)/);
    await hides();
    await page.getByRole('link', { name: '/registry/secrets/shop/database' }).first().click();
    await shows(page, /data.password\s+- \(hidden\)\s+\+ \(hidden\)/);
    await page.getByLabel('Compare with').selectOption('nothing');
    await shows(page, /password: \(hidden\)/);
    assert.deepEqual(await page.locator('#form option').allTextContents(), ['YAML', 'JSON']);
    await hides();
    await fitsBothWidths(page, 'secret');
    await page.getByLabel('Show the secret data').check();
    await showsRows(page, 'Decoded data', [1], [[`${PASSWORD} 2`], ['shop']]);
    await fitsBothWidths(page, 'secret-shown');
  });

  it('names what is encrypted, and reads an object after a compaction', async (t) => {
    const page = await open(t, `${m.console}/#key?key=/registry/podtemplates/shop/web`);
    await shows(page, /Encrypted at rest by aescbc with the key key1/);
    await fitsBothWidths(page, 'encrypted');
    await page.goto(`${m.console}/#key?key=/registry/example.org/carts/shop/first`);
    await shows(page, /Cart shop\/first[^]*stored as CBOR[^]*price: 2.5/);
    await m.put('sample', '');
    await m.call('kv/compaction', { revision: await m.put('sample', '') });
    await page.getByLabel('Show as').selectOption('JSON');
    await shows(page, /"price": 2.5/);
  });

  it('fits all other pages on a desktop and on a phone', async (t) => {
    // The history that the API server has left is compacted by now.
    await m.put('/registry/sample', '');
    await m.call('bookmark/create', { name: 'scheduler', key: base64('/registry/'), range_end: base64('/registry0') });
    await m.call('lease/grant', { ID: '7587869021383123213', TTL: 600 });
    const name = base64('/elections/scheduler');
    await m.call('election/campaign', { name, lease: '7587869021383123213', value: base64('worker-1') });
    await m.call('auth/role/add', { name: 'kube-apiserver' });
    const perm = { permType: 'READWRITE', key: base64('/registry/'), range_end: base64('/registry0') };
    await m.call('auth/role/grant', { name: 'kube-apiserver', perm });
    await m.call('auth/user/add', { name: 'api', options: { no_password: true } });
    await m.call('auth/user/grant', { user: 'api', role: 'kube-apiserver' });
    const page = await open(t, m.console);
    for (const [name, query, pattern] of [
      ['members', '', /Cluster id/],
      ['keys', '?prefix=/registry/', /clusterroles\//],
      ['keys', '?prefix=/registry/events/&flat=1', /shop\/web.1/],
      ['changes', '?prefix=/registry/', /daymark undo \/registry\/ --prefix --revision/],
      ['lag', '', /scheduler/],
      ['leases', '', /\/registry\/events\/shop\/web.1/],
      ['locks', '', /\/elections\/scheduler[^]*worker-1/],
      ['users', '', /read and write \/registry\/\*/],
      ['space', '?prefix=/registry/', /Largest keys/],
      ['plots', '', /Writes a second/],
      ['top', '?seconds=60', /\/registry\/[^]*Slow watchers/],
    ]) {
      await page.goto(`${m.console}/#${name}${query}`);
      await shows(page, pattern);
      await fitsBothWidths(page, query.includes('flat') ? 'keys-flat' : name);
    }
    await page.setViewportSize({ width: 390, height: 800 });
    await page.goto(`${m.console}/#keys?prefix=/registry/pods/shop/`);
    const link = page.getByRole('link', { name: 'web-7d9c6b5f4-x2k9p' });
    await eventually(async () => assert.equal(await link.evaluate((it) => it.getClientRects().length), 1));
  });

  it('gets a deleted Namespace back, as the manual says', async () => {
    const lists = ['configmaps', 'secrets', 'services', 'podtemplates'].map((it) => `/api/v1/namespaces/shop/${it}`);
    // With `resourceVersion=0`, the API server answers from its cache.
    const objects = async () => {
      const paths = [...lists, '/apis/example.org/v1/namespaces/shop/carts'].map((it) => `${it}?resourceVersion=0`);
      const items = (await Promise.all(paths.map((path) => api(path)))).flatMap((list) => list.items);
      return items.map(({ metadata, ...rest }) => ({ name: metadata.name, uid: metadata.uid, ...rest }));
    };
    const before = await objects();
    assert.equal(before.length, 5);
    const { uid } = before.find(({ name }) => name === 'web');
    const ownerReferences = [{ apiVersion: 'v1', kind: 'ConfigMap', name: 'web', uid }];
    await api('/api/v1/namespaces/shop/serviceaccounts', 'POST', { metadata: { name: 'owned', ownerReferences } });
    const controllers = api.startControllers();
    await api('/api/v1/namespaces/shop', 'DELETE');
    await api('/api/v1/namespaces/default/configmaps', 'POST', { metadata: { name: 'later' } });
    await eventually(() => assert.rejects(api('/api/v1/namespaces/shop'), /NotFound/));
    await eventually(async () => assert.deepEqual(await objects(), []));
    const manual = readFileSync(new URL('../../docs/guides/undo.md', import.meta.url), 'utf8');
    const undo = (action) => {
      const [, words] = new RegExp(`^daymark (undo /registry/.* ${action})$`, 'm').exec(manual);
      return promisify(execFile)(process.env.DAYMARK_BIN, [...words.split(' '), '--endpoints', m.client]);
    };
    await assert.rejects(undo('--apply'), /kube-controller-manager is running, so nothing was written/);
    await kill(controllers);
    await undo('--apply');
    await eventually(async () => assert.deepEqual(await objects(), before));
    const lease = '/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager';
    await api(lease, 'DELETE');
    api.startControllers();
    await eventually(() => api(lease));
    // The controllers have nothing to delete again.
    await sleep(7000);
    await undo('--check');
    assert.deepEqual(await objects(), before);
    assert.equal((await api('/api/v1/namespaces/shop')).status.phase, 'Active');
    await api('/api/v1/namespaces/default/configmaps/later');
    await api('/api/v1/namespaces/shop/configmaps/web', 'PATCH', { data: { more: 'works' } });
  });
});

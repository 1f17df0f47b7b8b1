// Makes the README's picture of the console: a rollout of a Deployment, as a real kube-apiserver has stored it.
//   DAYMARK_BIN=~/.cache/daymark-target/release/daymark node tests/operator/picture.mjs

import { it } from 'node:test';
import { fileURLToPath } from 'node:url';

import { DEPLOYMENT, createShop, rollOut, startApiServer } from './api-server.mjs';
import { group, open, shows } from './browser.mjs';
import { prepare, startAll } from './members.mjs';

group('the picture', () => {
  it('shows a rollout', async (t) => {
    const members = await prepare('a', 'b', 'c');
    const a = members[0].withConsole();
    await startAll(members);
    const api = await startApiServer(a);
    await createShop(api);
    await api(DEPLOYMENT, 'PATCH', { metadata: { labels: { team: 'shop' } } });
    const revision = await rollOut(api);
    const viewport = { width: 1120, height: 620 };
    const page = await open(t, `${a.console}/#key?key=/registry/deployments/shop/web`, { viewport });
    await page.locator(`#revision-${revision}`).click();
    await shows(page, /healthy[^]*web:1.9.4/);
    await page.screenshot({ path: fileURLToPath(new URL('../../docs/console.png', import.meta.url)) });
  });
});

// Opens the console in Chromium.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { createRequire } from 'node:module';
import { join } from 'node:path';
import { after, before, describe } from 'node:test';

import { DEADLINE_MS, TOOLS, eventually, killAll } from './members.mjs';

const { chromium } = createRequire(join(TOOLS, 'browser/'))('playwright-core');

export let browser;

const launch = () =>
  chromium.launch({
    executablePath:
      process.env.CHROMIUM ?? execFileSync('sh', ['-c', 'command -v chromium'], { encoding: 'utf8' }).trim(),
    args: [
      '--disable-gpu',
      '--disable-quic',
      '--disable-background-networking',
      '--disable-component-update',
      '--disable-sync',
    ],
  });

/** Tests that share a browser and members. */
export function group(name, tests) {
  describe(name, () => {
    before(async () => (browser = await launch()));
    after(() => Promise.all([browser.close(), killAll()]));
    tests();
  });
}

/** Calls the listener of the console, as a program does. */
export const post = (member, path, request = {}, headers = {}) =>
  fetch(`${member.console}/${path}`, {
    method: 'POST',
    headers: { 'content-type': 'application/json', ...headers },
    body: JSON.stringify(request),
  });

/** A tab for one test. The test fails if a script fails, breaks the policy, or loads something from elsewhere. */
export async function open(test, address, options = {}) {
  const context = await browser.newContext({ ignoreHTTPSErrors: true, ...options });
  const page = await context.newPage();
  const faults = [];
  page.setDefaultTimeout(DEADLINE_MS);
  page.on('pageerror', (error) => faults.push(error.stack));
  page.on(
    'console',
    (message) => /Content Security Policy|Trusted/.test(message.text()) && faults.push(message.text()),
  );
  page.on(
    'request',
    (request) => new URL(request.url()).origin === new URL(address).origin || faults.push(request.url()),
  );
  test.after(async () => {
    await context.close();
    assert.deepEqual(faults, []);
  });
  await page.goto(address);
  return page;
}

/** Waits until the text of the page matches. */
export const shows = (page, pattern) =>
  eventually(async () => assert.match(await page.locator('body').innerText(), pattern));

/** The texts of the cells of a table. */
export const rows = (page, name) =>
  page
    .locator(`table[aria-label="${name}"] tbody tr`)
    .evaluateAll((found) => found.map((row) => [...row.cells].map((cell) => cell.innerText)));

/** Waits until some columns of a table have these texts. */
export const showsRows = (page, name, columns, expected) =>
  eventually(async () =>
    assert.deepEqual(
      (await rows(page, name)).map((row) => columns.map((column) => row[column])),
      expected,
    ),
  );

/** Checks that nothing has to be scrolled sideways on a desktop and on a phone. $DAYMARK_PICTURES gets the pictures. */
export async function fitsBothWidths(page, name) {
  for (const width of [390, 1280]) {
    await page.setViewportSize({ width, height: 720 });
    const tooWide = await page.evaluate(() =>
      [document.documentElement, ...document.querySelectorAll('.card')]
        .filter((it) => it.scrollWidth > it.clientWidth)
        .map((it) => it.innerText.slice(0, 100)),
    );
    const folder = process.env.DAYMARK_PICTURES;
    if (folder) await page.screenshot({ path: join(folder, `${name}-${width}.png`), fullPage: true });
    assert.deepEqual(tooWide, [], `${name} at ${width} pixels`);
  }
}

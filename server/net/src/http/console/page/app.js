// The frame of the console: the login, the choice of the page, and the state of the cluster, which all pages share.
//
// A page is `show(root, {parameters, signal, follow})`. It fills `root`, and ends its work when `signal` aborts.
// `follow(listener)` calls the listener with the state of the cluster, now and after each refresh.

import { call, inTenant, session, setUser, tenant } from './api.js';
import { showChanges } from './changes.js';
import { isComplete, levelOf, selfOf } from './cluster.js';
import { badge, fill, h, href, notice, refresh, repeat } from './dom.js';
import { clock, plural } from './format.js';
import { showKey } from './key.js';
import { explainDenial, showKeys } from './keys.js';
import { showLag } from './lag.js';
import { showLeases } from './leases.js';
import { showLocks } from './locks.js';
import { showLogin } from './login.js';
import { showMembers } from './members.js';
import { showPlots } from './plots.js';
import { showSpace } from './space.js';
import { showTenants } from './tenants.js';
import { showTop } from './top.js';
import { showUsers } from './users.js';
import { showWatch } from './watch.js';

const REFRESH_MS = 2000;
const ANSWER_TIMEOUT_MS = 10_000;
const PAGES = new Map([
  ['members', { title: 'Members', show: showMembers }],
  ['keys', { title: 'Keys', show: showKeys }],
  ['key', { title: 'Key', show: showKey, below: 'keys' }],
  ['watch', { title: 'Watch', show: showWatch }],
  ['changes', { title: 'History', show: showChanges }],
  ['tenants', { title: 'Tenants', show: showTenants, needs: 'showsTenants' }],
  ['top', { title: 'Top', show: showTop }],
  ['lag', { title: 'Lag', show: showLag, isOutside: true }],
  ['leases', { title: 'Leases', show: showLeases }],
  ['locks', { title: 'Locks', show: showLocks }],
  ['users', { title: 'Users', show: showUsers }],
  ['space', { title: 'Space', show: showSpace }],
  ['plots', { title: 'Last hour', show: showPlots }],
]);

const [main, nav, corner, connection] = ['main', 'nav', '#session', '#connection'].map((it) =>
  document.querySelector(it),
);
/** These end the work of the present login, and of the present page. */
let [visit, page] = [new AbortController(), new AbortController()];
/** `{cluster, time}` */
let state;
let listener;
/** The name of the page whose link is marked. */
let current;

/** Links the pages. One that `needs` a field of the cluster's state appears once that field is true. One that
 * `isOutside` shows only the store outside the tenants. */
function showLinks() {
  refresh(
    nav,
    [...PAGES]
      .filter(([, it]) => !(tenant && it.isOutside))
      .filter(([name, it]) => !it.below && (!it.needs || state?.cluster[it.needs] || name === current))
      .map(([name, it]) =>
        h('a', { id: `to-${name}`, href: href(name), 'aria-current': name === current && 'page' }, it.title),
      ),
  );
}

async function showPage() {
  page.abort();
  page = new AbortController();
  listener = undefined;
  const [, wanted, query] = /^#?([^?]*)\??(.*)$/s.exec(location.hash);
  const name = PAGES.has(wanted) && !(tenant && PAGES.get(wanted).isOutside) ? wanted : 'members';
  const { title, show, below = name } = PAGES.get(name);
  document.title = `${title} · Daymark`;
  current = below;
  showLinks();
  const follow = (follower) => {
    listener = follower;
    if (state) listener(state);
  };
  const [root, { signal }, focused] = [h('div'), page, document.activeElement.id];
  main.replaceChildren(root);
  const shown = show(root, { parameters: Object.fromEntries(new URLSearchParams(query)), signal, follow });
  const focus = () => (document.getElementById(focused) ?? main).focus({ preventScroll: true });
  focus();
  try {
    await shown;
    if (!signal.aborted && document.activeElement === main) focus();
  } catch (error) {
    if (signal.aborted) return;
    root.append(h('div', { role: 'alert' }, notice('bad', error.message)));
    if (error.isDenied) root.append(await explainDenial(name, signal));
  }
}

async function refreshState(signal) {
  try {
    const cluster = await call('api/cluster', {}, AbortSignal.any([signal, AbortSignal.timeout(ANSWER_TIMEOUT_MS)]));
    if (signal.aborted) return;
    state = { cluster, time: new Date() };
    showLinks();
    fill(connection);
    const [worst] = cluster.findings;
    const alike = cluster.findings.filter(({ severity }) => severity === worst.severity);
    const calm = isComplete(cluster) ? badge('good', 'healthy') : badge('neutral', 'partly known');
    showCorner(worst ? badge(levelOf(worst), plural(alike.length, worst.severity)) : calm);
    listener?.(state);
  } catch (error) {
    if (signal.aborted) return;
    const text = `${error.message} ${state ? `This page shows the state of ${clock(state.time)}.` : ''}`;
    if (connection.textContent !== text) fill(connection, text);
    showCorner(badge('bad', 'no answer'));
  }
}

function showCorner(health) {
  const self = state && selfOf(state.cluster);
  refresh(
    corner,
    tenant &&
      h(
        'a.badge.warning',
        { id: 'tenant', href: inTenant('', href('tenants')), title: 'Leave this tenant' },
        `in the tenant ${tenant} ×`,
      ),
    self && h('span.faint', {}, `on ${self.name}`),
    h('a', { id: 'health', href: href('members') }, health),
    !session.writes && badge('neutral', 'read-only'),
    session.user && h('button', { id: 'log-out', onclick: logOut }, `Log out ${session.user}`),
  );
}

function logOut() {
  setUser(undefined, undefined);
  start();
}

async function start() {
  visit.abort();
  page.abort();
  visit = new AbortController();
  const { signal } = visit;
  state = undefined;
  [main, nav, corner, connection].forEach((element) => fill(element));
  document.querySelector('dialog')?.remove();
  try {
    Object.assign(session, await call('api/session', {}, signal));
  } catch (error) {
    if (!signal.aborted) fill(connection, `${error.message} Reload the page to try again.`);
    return;
  }
  if (!session.login) setUser(undefined, undefined);
  else if (!session.token) await showLogin(main);
  addEventListener('loginneeded', logOut, { signal });
  addEventListener('hashchange', showPage, { signal });
  showPage();
  await repeat(REFRESH_MS, signal, () => refreshState(signal));
}

addEventListener('keydown', (event) => {
  const field = document.getElementById('prefix');
  if (event.key !== '/' || !field || event.target.closest('input, textarea, dialog')) return;
  event.preventDefault();
  field.focus();
  field.select();
});

start();

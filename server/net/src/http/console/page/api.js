// Calls the member. Integers of 64 bits arrive as texts, and stay texts or become a BigInt. The gateway leaves out
// fields that are zero or empty.

import { prefixRange } from './bytes.js';

/** What the member allows, and who has logged in. The login lasts as long as the tab. */
export const session = { login: false, writes: false, ...JSON.parse(sessionStorage.getItem('user')) };

export function setUser(user, token) {
  Object.assign(session, { user, token });
  sessionStorage.setItem('user', JSON.stringify({ user, token }));
}

/** The tenant that root looks into, or nothing. It stands before the `#`, so that every link stays within it. */
export const tenant = new URLSearchParams(location.search).get('tenant') ?? '';

/** The address of a page, which `href` has made, in a tenant or outside the tenants. */
export const inTenant = (name, page) =>
  `${location.pathname}${name ? `?tenant=${encodeURIComponent(name)}` : ''}${page}`;

/** The calls that are about the whole cluster. */
const OF_CLUSTER = /^(api\/(session|cluster|samples)|v3\/(auth\/authenticate|tenant\/list|load\/top))$/;
const NEEDS_LOGIN = /user name is empty|invalid auth token|revision of auth store is old/;
const PLAIN_WORDS = [
  [/permission denied/, 'Your user lacks the permission for these keys.'],
  [/no such tenant/, 'There is no such tenant.'],
  [/authentication failed/, 'The user or the password is wrong.'],
  [/no leader/, 'This member has no leader. A majority of the members must run; "daymark status" shows which do.'],
  [/database space exceeded/, 'The cluster refuses writes: its quota is reached, or a disk is nearly full.'],
  [/has been compacted/, 'This revision has been compacted.'],
  [/future revision/, 'This revision does not exist yet.'],
];

/** A refusal by the member, in plain words. `reason` is the member's own text, `status` that of HTTP. */
export class Refusal extends Error {
  constructor(reason, status) {
    super(PLAIN_WORDS.find(([pattern]) => pattern.test(reason))?.[1] ?? reason);
    this.isTemporary = status >= 500;
    this.isDenied = /permission denied/.test(reason);
    this.isCompacted = /has been compacted/.test(reason);
  }
}

async function post(path, request, signal, needsLeader) {
  const headers = { 'content-type': 'application/json' };
  const { token } = session;
  if (token) headers.authorization = token;
  if (tenant && !OF_CLUSTER.test(path)) headers['daymark-tenant'] = encodeURIComponent(tenant);
  if (needsLeader) headers['grpc-metadata-hasleader'] = 'true';
  const response = await fetch(path, { method: 'POST', headers, body: JSON.stringify(request), signal }).catch(() => {
    throw new Error('The member does not answer.');
  });
  if (response.ok) return response;
  const text = await response.text();
  const failure = text.startsWith('{') ? JSON.parse(text) : { message: text || response.statusText };
  const reason = (failure.error ?? failure).message;
  if (NEEDS_LOGIN.test(reason) && token === session.token) dispatchEvent(new Event('loginneeded'));
  throw new Refusal(reason, response.status);
}

/** A call that this member answers from its own state. */
export const call = async (path, request, signal) => (await post(path, request, signal, false)).json();

/** A call that needs a leader. It fails at once without one. */
export const callCluster = async (path, request, signal) => (await post(path, request, signal, true)).json();

/** Reads keys. The read is serializable, so it also works without a leader. */
export async function range(request, signal) {
  return { kvs: [], count: '0', ...(await call('v3/kv/range', { serializable: true, ...request }, signal)) };
}

export const countKeys = async (prefix, signal) =>
  Number((await range({ ...prefixRange(prefix), count_only: true }, signal)).count);

/** The seconds that a lease has `left` and was `granted` for, and its `keys`. `left` is negative after its end. */
export async function leaseTime(id, withKeys, signal) {
  const request = { ID: String(id), keys: withKeys };
  const { TTL = 0, grantedTTL = 0, keys = [] } = await callCluster('v3/lease/timetolive', request, signal);
  return { left: Number(TTL), granted: Number(grantedTTL), keys: keys.map((key) => atob(key)).sort() };
}

/** The responses of a watch. One without events says that all events up to its revision have been sent. */
export async function* watch(request, signal) {
  const response = await post('v3/watch', { create_request: request }, signal, false);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  try {
    for (let rest = ''; ;) {
      const { value, done } = await reader.read();
      if (done) throw new Error('The member has ended the watch.');
      const lines = value.split('\n');
      lines[0] = rest + lines[0];
      rest = lines.pop();
      for (const { result, error } of lines.map((line) => JSON.parse(line))) {
        if (error) throw new Error(error.message);
        if (result.canceled) throw new Refusal(result.compact_revision ? 'has been compacted' : result.cancel_reason);
        yield { events: [], ...result };
      }
    }
  } finally {
    // This fails if the stream has failed, which the caller learns anyway.
    reader.cancel().catch(() => {});
  }
}

/** The ranges that the user may read, each `{key, range_end}`. */
export async function readableRanges(signal) {
  const { roles = [] } = await callCluster('v3/auth/user/get', { name: session.user }, signal);
  const answers = await Promise.all(roles.map((role) => callCluster('v3/auth/role/get', { role }, signal)));
  return answers.flatMap(({ perm = [] }) => perm).filter(({ permType }) => permType !== 'WRITE');
}

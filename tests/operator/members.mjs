// Starts and stops real members for the checks of this folder.

import { execFileSync, spawn, spawnSync } from 'node:child_process';
import { once } from 'node:events';
import { mkdirSync, mkdtempSync, openSync, readFileSync, rmSync, statfsSync } from 'node:fs';
import { request as httpRequest } from 'node:http';
import { connect } from 'node:net';
import { homedir, tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

export const TOOLS = process.env.DAYMARK_TOOLS_DIR ?? join(homedir(), '.cache/daymark-tools');
export const DEADLINE_MS = 90_000;
export const scratch = mkdtempSync(join(tmpdir(), 'daymark-operator-'));
export const base64 = (bytes) => Buffer.from(bytes).toString('base64');

const running = new Set();
process.on('exit', () => {
  running.forEach((child) => child.kill('SIGKILL'));
  rmSync(scratch, { recursive: true, force: true, maxRetries: 5 });
});
['SIGINT', 'SIGTERM'].forEach((signal) => process.on(signal, () => process.exit(1)));

/** Starts a process that ends with this one at the latest. */
export function run(command, log, environment = {}) {
  const output = openSync(log, 'a');
  const child = spawn(command[0], command.slice(1), {
    stdio: ['ignore', output, output],
    env: { ...process.env, ...environment },
  });
  running.add(child);
  child.on('exit', () => running.delete(child));
  return child;
}

export async function kill(child) {
  if (running.has(child) && child.kill('SIGKILL')) await once(child, 'exit');
}

export const killAll = () => Promise.all([...running].map(kill));

/** Repeats `check` until it does not throw, and returns its result. */
export async function eventually(check) {
  for (const deadline = Date.now() + DEADLINE_MS; ; await sleep(100)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

// Below the ranges of `harness/fixtures/members.py` and `tests/src/ports.rs`, and so below the ports of outgoing connections.
const PORTS = 750;
const FIRST_PORT = 11_000 + PORTS * Number(process.env.DAYMARK_PORTS_PART ?? 0);
let offset = Math.floor(Math.random() * PORTS);

export async function freePort() {
  for (;;) {
    const port = FIRST_PORT + (offset++ % PORTS);
    const socket = connect(port, '127.0.0.1');
    const isTaken = await once(socket, 'connect').then(
      () => true,
      () => false,
    );
    socket.destroy();
    if (!isTaken) return port;
  }
}

/** The flags for a new certificate that is valid for some days. With 0 it expires at once. */
export function certificate(days) {
  const folder = mkdtempSync(join(scratch, 'certificate-'));
  const openssl = (line) => execFileSync('openssl', line.split(' '), { cwd: folder, stdio: 'pipe' });
  openssl(
    'req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=m -keyout key -out csr ' +
      '-addext subjectAltName=IP:127.0.0.1',
  );
  openssl(`x509 -req -in csr -copy_extensions copy -signkey key -days ${days} -out crt`);
  return ['--cert-file', join(folder, 'crt'), '--key-file', join(folder, 'key')];
}

/** Whether a member can have a small disk of its own. */
export const mayMount = () => spawnSync('unshare', ['--mount', 'mount', '-t', 'tmpfs', 'none', scratch]).status === 0;

class Member {
  /** Flags beside those for its name, directory and URLs. A later flag replaces an earlier one. */
  flags = [];
  environment = {};
  hasSmallDisk = false;

  constructor(name, [client, peer, console, secure]) {
    const url = (port) => `http://127.0.0.1:${port}`;
    Object.assign(this, { name, client: url(client), peer: url(peer), console: url(console) });
    this.secureConsole = `https://127.0.0.1:${secure}`;
    this.folder = mkdtempSync(join(scratch, `${name}-`));
    this.disk = join(this.folder, 'disk');
    mkdirSync(this.disk);
  }

  /** Serves the console, also with TLS if `days` says how long the certificate is valid. */
  withConsole(days) {
    if (days === undefined) this.flags.push('--listen-console-urls', this.console);
    else this.flags.push('--listen-console-urls', `${this.console},${this.secureConsole}`, ...certificate(days));
    return this;
  }

  start() {
    const mount = ['unshare', '--mount', 'sh', '-c', 'mount -t tmpfs -o size=450m none "$0" && exec "$@"', this.disk];
    this.child = run(
      [
        ...(this.hasSmallDisk ? mount : []),
        process.env.DAYMARK_BIN,
        '--name',
        this.name,
        '--data-dir',
        join(this.disk, 'data'),
        '--listen-client-urls',
        this.client,
        '--advertise-client-urls',
        this.client,
        '--listen-peer-urls',
        this.peer,
        '--initial-advertise-peer-urls',
        this.peer,
        ...this.flags,
      ],
      join(this.folder, 'log'),
      this.environment,
    );
    return this;
  }

  async ready() {
    await eventually(async () => {
      const response = await fetch(`${this.client}/readyz`, { signal: AbortSignal.timeout(10_000) }).catch(() => {});
      if (!response?.ok) throw new Error(`${this.name} is not ready:\n${this.log()}`);
    });
    return this;
  }

  log() {
    return readFileSync(join(this.folder, 'log'), 'utf8');
  }

  kill() {
    return kill(this.child);
  }

  async restart() {
    await this.kill();
    return this.start().ready();
  }

  /** Leaves 135 MiB of the small disk, which is below its reserve of 150 MiB. */
  fillDisk() {
    const disk = `/proc/${this.child.pid}/root${this.disk}`;
    const { bavail, bsize } = statfsSync(disk);
    execFileSync('fallocate', ['-l', String(bavail * bsize - 135 * 2 ** 20), join(disk, 'filler')]);
  }

  /** Calls the JSON gateway on the port for clients. */
  async call(path, request = {}, headers = {}) {
    const body = JSON.stringify(request);
    const response = await fetch(`${this.client}/v3/${path}`, { method: 'POST', headers, body });
    const answer = await response.json();
    if (!response.ok) throw new Error(`${path}: ${answer.message}`);
    return answer;
  }

  /** Returns the revision. */
  async put(key, value, options = {}) {
    return (await this.call('kv/put', { key: base64(key), value: base64(value), ...options })).header.revision;
  }

  /** Creates a tenant, or takes the one with this name, and puts a value of this size into it. */
  async fillTenant(name, bytes, settings = {}) {
    const { tenants } = await this.call('tenant/list', { name });
    if (!tenants) await this.call('tenant/create', { name, settings, allow_unprotected: true });
    await this.call('kv/put', { key: base64('k'), value: base64(Buffer.alloc(bytes)) }, { 'daymark-tenant': name });
  }

  /** Changes a key of 1 MiB this often, while its watcher reads nothing. Returns a function that ends the watcher. */
  async floodWatcher(key, changes) {
    const watch = httpRequest(`${this.client}/v3/watch`, { method: 'POST' });
    await once(watch.end(JSON.stringify({ create_request: { key: base64(key) } })), 'response');
    await this.put(key, Buffer.alloc(2 ** 20));
    for (let count = 0; count < changes; count++) await this.put(key, '', { ignore_value: true });
    return () => watch.destroy();
  }

  async get(key) {
    const { kvs } = await this.call('kv/range', { key: base64(key) });
    return kvs && { ...kvs[0], value: Buffer.from(kvs[0].value ?? '', 'base64') };
  }
}

/** The members of a new cluster, which are not started yet. */
export async function prepare(...names) {
  const members = [];
  for (const name of names) {
    members.push(new Member(name, [await freePort(), await freePort(), await freePort(), await freePort()]));
  }
  const founders = members.map(({ name, peer }) => `${name}=${peer}`).join();
  members.forEach((member) => member.flags.push('--initial-cluster', founders));
  return members;
}

export const startAll = (members) => Promise.all(members.map((member) => member.start().ready()));

// The times of revisions. A revision has none if it is compacted, was restored or moved here, or is from before 0.4.0.

import { call } from './api.js';

const ask = (request, signal) => call('v3/history/times', { serializable: true, ...request }, signal);

/** The time of each of up to 1,000 revisions: a `Date`, or null. */
export async function timesOf(revisions, signal) {
  const { unix_seconds: seconds = [] } = await ask({ revisions: revisions.map(String) }, signal);
  return seconds.map((it) => (it === '0' ? null : new Date(1000 * it)));
}

/** The `oldest` revision that can be read, and the `current` one. */
export async function bounds(signal) {
  const { header, oldest_revision: oldest } = await ask({}, signal);
  return { oldest: BigInt(oldest), current: BigInt(header.revision) };
}

/** The `first` revision after a date. Unless that `isExact`, earlier ones are compacted or have no time. */
export async function firstAfter(date, signal) {
  const { revision, first_later_revision: later } = await ask({ unix_seconds: Math.floor(date / 1000) }, signal);
  return { first: revision ? BigInt(revision) + 1n : BigInt(later), isExact: !!revision };
}

// Says in plain words what is wrong with a cluster, and what to do. This file does not touch the DOM.
// A finding is `{level, title, details}`, and has `member` if it is about one.

import { count, duration, plural, size } from './format.js';

const CERTIFICATE_NOTICE_SECS = 30 * 86400;
const QUOTA_NOTICE = 0.8;
const MEMBER_LAG_NOTICE = 5000n;
const BOOKMARK_LAG_NOTICE_SECS = 60;
/** More bookmarks with a problem are only counted. */
const BOOKMARKS_NAMED_MAX = 3;

export const nameOf = (member) => member.name || member.id;
export const selfOf = (cluster) => cluster.members.find(({ id }) => id === cluster.self);

/** How many log entries a member has applied fewer than the most advanced one. */
export function entriesBehind(cluster, member) {
  const applied = cluster.members.filter(({ report }) => report).map(({ report }) => BigInt(report.appliedIndex));
  return applied.reduce((most, index) => (index > most ? index : most)) - BigInt(member.report.appliedIndex);
}

/** The largest share of one of its bounds that a bookmark has used. */
export const lagShare = ({ lag = {}, max_lag: bounds = {} }) =>
  Math.max(0, ...Object.keys(bounds).map((measure) => Number(lag[measure] ?? 0) / Number(bounds[measure])));

export const isLagging = (bookmark) =>
  Number(bookmark.lag?.seconds ?? 0) >= BOOKMARK_LAG_NOTICE_SECS || lagShare(bookmark) >= 0.5;

const bad = (title, ...details) => ({ level: 'bad', title, details });
const warning = (title, ...details) => ({ level: 'warning', title, details });

/** All findings, the worst first. */
export function findings(cluster, bookmarks = []) {
  const ofMembers = cluster.members.flatMap((member) =>
    [...ofMember(cluster, member)].map((finding) => ({ ...finding, member: member.id })),
  );
  const all = [...ofLeader(cluster), ...ofAlarms(cluster), ...ofMembers, ...ofBookmarks(bookmarks)];
  return ['bad', 'warning'].flatMap((level) => all.filter((finding) => finding.level === level));
}

function* ofLeader(cluster) {
  const strangers = cluster.members.filter((member) => member.isOfOtherCluster);
  if (strangers.length) {
    yield bad(
      `Another cluster answers at the address of ${strangers.map(nameOf).join(', ')}`,
      'The members were started with different --initial-cluster or --initial-cluster-token. The log says what ' +
        'differs. Stop the member with the wrong flags, remove its data directory, and start it with the right ones.',
    );
  }
  if (selfOf(cluster)?.report.leader) {
    if (!cluster.isReady) yield warning('This member is starting', 'It serves clients once it has caught up.');
    return;
  }
  const voters = cluster.members.filter((member) => !member.isLearner);
  const missing = voters.filter((member) => !member.report && (cluster.isReady || member.unreachable));
  const [reached, needed] = [voters.length - missing.length, Math.floor(voters.length / 2) + 1];
  if (reached >= needed || !voters.length) {
    yield bad('This member has no leader', 'Writes fail until one is elected. If this lasts, read the log.');
  } else {
    yield bad(
      'The quorum is lost: there is no leader, and writes fail',
      `This member reaches ${reached} of ${voters.length} voters, and ${needed} are needed. Start ` +
        `${missing.map(nameOf).join(', ')}, or repair the network. If they are lost for good, restore a backup.`,
    );
  }
}

function* ofAlarms({ alarms, members }) {
  if (alarms.some(({ type }) => type === 'NOSPACE')) {
    yield bad(
      'The quota is reached: the cluster refuses writes (alarm NOSPACE)',
      'Run "daymark compact", "daymark defrag --cluster" and "daymark alarm disarm". If that frees too little, ' +
        'delete keys or raise --quota-backend-bytes.',
    );
  }
  for (const alarm of alarms.filter(({ type }) => type === 'CORRUPT')) {
    const member = members.find(({ id }) => id === alarm.member);
    const title = `The data of ${member ? nameOf(member) : 'the members'} differs: writes are refused (alarm CORRUPT)`;
    yield { ...bad(title, 'Replace the member that differs, then run "daymark alarm disarm".'), member: alarm.member };
  }
}

function* ofMember(cluster, member) {
  const [name, { report }] = [nameOf(member), member];
  if (!report) {
    if (member.isOfOtherCluster || !(cluster.isReady || member.unreachable)) return;
    yield warning(
      `${name} does not answer`,
      member.unreachable
        ? `Start it, repair its connection, or replace it. The last attempt failed with: ${member.unreachable}`
        : 'It has stopped, is overloaded, or runs a version before 0.2.0.',
    );
    return;
  }
  if (report.refusesWrites) {
    yield bad(
      `The disk of ${name} is nearly full: it refuses writes`,
      `${size(report.freeBytes)} are free. Free space on the volume, enlarge it, or run "daymark compact".`,
    );
  }
  if (report.quotaBytes > 0 && report.dataBytes > QUOTA_NOTICE * report.quotaBytes && !cluster.alarms.length) {
    yield warning(
      `The data of ${name} takes ${Math.round((100 * report.dataBytes) / report.quotaBytes)} % of its quota`,
      'Run "daymark compact" and "daymark defrag --cluster", or raise --quota-backend-bytes.',
    );
  }
  for (const { use, expires } of report.certificates) {
    const [left, which] = [expires - report.time, `The ${use} certificate of ${name}`];
    const remedy = 'Replace the files of the certificate and its key. The member reads them without a restart.';
    if (left < 0) yield bad(`${which} expired ${duration(-left)} ago`, `New connections fail. ${remedy}`);
    else if (left < CERTIFICATE_NOTICE_SECS) yield warning(`${which} expires in ${duration(left)}`, remedy);
  }
  if (!report.leader && selfOf(cluster)?.report.leader) {
    yield warning(`${name} has no contact with the leader`, 'Check the network between the two.');
  }
  const behind = entriesBehind(cluster, member);
  if (report.isInstalling)
    yield warning(`${name} installs a snapshot`, 'It was far behind. Its log shows the progress.');
  else if (behind > MEMBER_LAG_NOTICE) {
    yield warning(
      `${name} is ${count(behind)} log entries behind`,
      'If this lasts, look at its disk, CPU and network.',
    );
  }
}

function* ofBookmarks(bookmarks) {
  const troubled = bookmarks.filter((bookmark) => bookmark.state === 'LOST' || isLagging(bookmark));
  for (const { name, state, lag, lost_reason: reason } of troubled.slice(0, BOOKMARKS_NAMED_MAX)) {
    yield state === 'LOST'
      ? warning(`The bookmark ${name} is lost`, `Its consumer has missed events, and has to list again: ${reason}.`)
      : warning(
          `The consumer of the bookmark ${name} lags`,
          `It is ${plural(lag.revisions, 'revision')} (${size(lag.bytes)}) and ${duration(lag.seconds)} behind. ` +
            'Start or repair it, or delete the bookmark.',
        );
  }
  const more = troubled.length - BOOKMARKS_NAMED_MAX;
  if (more > 0) yield warning(`Further bookmarks lag or are lost: ${count(more)}`, 'The page "Lag" lists them.');
}

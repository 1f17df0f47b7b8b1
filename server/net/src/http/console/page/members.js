// The first page: what is wrong, and the state of each member.

import { badge, h, notice, refresh, table, tiles } from './dom.js';
import { findings, nameOf, selfOf } from './findings.js';
import { count, duration, size } from './format.js';

const HEADINGS = [
  'Member',
  'State',
  'Role',
  'Client URLs',
  '#Revision',
  '#Data',
  '#Free disk',
  '#Certificate',
  'Version',
];

export function showMembers(root, { follow }) {
  const [problems, figures] = [h('div', { id: 'findings' }), h('div')];
  root.append(h('h1', {}, 'Members'), problems, figures);
  follow(({ cluster, bookmarks }) => {
    const found = findings(cluster, bookmarks);
    refresh(
      problems,
      found.length
        ? found.map(({ level, title, details }) => notice(level, title, details))
        : notice('good', 'The cluster is healthy', 'It has a leader, all members answer, and no alarm is active.'),
    );
    const rows = cluster.members.toSorted((a, b) => nameOf(a).localeCompare(nameOf(b), 'en', { numeric: true }));
    refresh(
      figures,
      summary(cluster),
      table(
        'Members',
        HEADINGS,
        rows.map((member) => row(cluster, member, found)),
        'No member is known yet.',
      ),
      h('p.faint', {}, 'Cluster id ', h('code', {}, cluster.id)),
    );
  });
}

function summary(cluster) {
  const report = selfOf(cluster)?.report;
  if (!report) return undefined;
  const leader = cluster.members.find(({ id }) => id === report.leader);
  const watchers = cluster.members.reduce((sum, member) => sum + (member.report?.watchers ?? 0), 0);
  const history =
    BigInt(report.compactRevision) > 0n ? `history from ${count(report.compactRevision)}` : 'never compacted';
  return tiles([
    ['Leader', leader ? nameOf(leader) : 'none', `term ${count(report.term)}`],
    ['Revision', count(report.revision), history],
    ['Keys', report.keys === null ? 'counting' : count(report.keys)],
    ['Data', size(report.dataBytes), report.quotaBytes > 0 ? `of a quota of ${size(report.quotaBytes)}` : 'no quota'],
    ['Watchers', count(watchers), 'on all members'],
  ]);
}

function row(cluster, member, found) {
  const { report } = member;
  const isLeader = member.id === selfOf(cluster)?.report.leader;
  const known = [
    [h('strong', {}, nameOf(member)), h('small', {}, member.id)],
    stateBadge(
      cluster,
      member,
      found.find((finding) => finding.member === member.id),
    ),
    isLeader ? h('strong', {}, 'leader') : member.isLearner ? 'learner' : 'voter',
    [h('code', {}, member.clientUrls.join('\n')), h('small', {}, `peer ${member.peerUrls.join(', ')}`)],
  ];
  if (!report) return [...known, '', '', '', '', ''];
  const left = Math.min(...report.certificates.map(({ expires }) => expires - report.time));
  const certificate = left === Infinity ? 'no TLS' : left < 0 ? 'expired' : `${duration(left)} left`;
  const free = report.freeBytes === null ? 'unknown' : size(report.freeBytes);
  return [...known, count(report.revision), size(report.dataBytes), free, certificate, report.version];
}

function stateBadge(cluster, member, finding) {
  if (member.isOfOtherCluster) return badge('bad', 'other cluster');
  if (!member.report)
    return cluster.isReady || member.unreachable ? badge('bad', 'no answer') : badge('neutral', 'unknown');
  if (!member.report.leader) return badge('bad', 'no leader');
  return finding ? badge(finding.level, 'needs attention') : badge('good', 'healthy');
}

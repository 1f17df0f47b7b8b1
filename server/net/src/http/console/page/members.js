// The first page: what is wrong, and the state of each member.

import { byName, isComplete, levelOf, selfOf } from './cluster.js';
import { badge, h, notice, refresh, table, tiles } from './dom.js';
import { count, duration, revisionText, size } from './format.js';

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
  follow(({ cluster }) => {
    refresh(problems, cluster.findings.length ? cluster.findings.map(findingNotice) : calmNotice(cluster));
    refresh(
      figures,
      summary(cluster),
      table(
        'Members',
        HEADINGS,
        byName(cluster.members).map((member) => row(cluster, member)),
        'No member is known yet.',
      ),
      h(
        'p.faint',
        {},
        'Cluster id ',
        h('code', {}, cluster.id),
        '. The findings are those of ',
        h('code', {}, 'daymark status'),
        `, as seen from ${selfOf(cluster)?.name ?? 'this member'}.`,
      ),
    );
  });
}

/** A text in which commands stand between backticks. */
const withCommands = (text) => text.split('`').map((part, index) => (index % 2 ? h('code', {}, part) : part));

const findingNotice = (finding) =>
  notice(
    levelOf(finding),
    finding.summary,
    h('span', {}, withCommands(finding.cause)),
    h('span', {}, h('strong', {}, 'Remedy: '), withCommands(finding.remedy)),
  );

const calmNotice = (cluster) =>
  isComplete(cluster)
    ? notice('good', 'The cluster is healthy', 'It has a leader, all members answer, and no calls fail.')
    : notice('warning', 'No problem was found, but not all members have reported their state');

function summary(cluster) {
  const report = selfOf(cluster)?.report;
  if (!report) return undefined;
  const leader = cluster.members.find(({ id }) => id === report.leader);
  const watchers = cluster.members.reduce((sum, member) => sum + (member.report?.watchers ?? 0), 0);
  const history =
    BigInt(report.compactRevision) > 0n ? `history from ${revisionText(report.compactRevision)}` : 'never compacted';
  return tiles([
    ['Leader', leader ? leader.name : 'none', `term ${count(report.term)}`],
    ['Revision', revisionText(report.revision), history],
    ['Keys', report.keys === null ? 'counting' : count(report.keys)],
    ['Data', size(report.dataBytes), report.quotaBytes > 0 ? `of a quota of ${size(report.quotaBytes)}` : 'no quota'],
    ['Watchers', count(watchers), 'on all members'],
  ]);
}

function row(cluster, member) {
  const { report } = member;
  const known = [
    [h('strong', {}, member.name), h('small', {}, member.id)],
    stateBadge(
      member,
      cluster.findings.find((finding) => finding.member === member.id),
    ),
    member.role === 'leader' ? h('strong', {}, 'leader') : member.role,
    [h('code', {}, member.clientUrls.join('\n')), h('small', {}, `peer ${member.peerUrls.join(', ')}`)],
  ];
  if (!report) return [...known, '', '', '', '', ''];
  const left = Math.min(...report.certificates.map(({ expires }) => expires - report.time));
  const certificate = left === Infinity ? 'no TLS' : left < 0 ? 'expired' : `${duration(left)} left`;
  const free = report.freeBytes === null ? 'unknown' : size(report.freeBytes);
  return [...known, revisionText(report.revision), size(report.dataBytes), free, certificate, report.version];
}

function stateBadge({ state }, finding) {
  if (state !== 'ok') return badge(state === 'not asked' ? 'neutral' : 'bad', state);
  return finding ? badge(levelOf(finding), 'needs attention') : badge('good', 'healthy');
}

// Who is behind: consumers with bookmarks, members, and watchers.

import { session } from './api.js';
import { rangeText } from './bytes.js';
import { badge, h, meter, refresh, table } from './dom.js';
import { deleteBookmark } from './editor.js';
import { entriesBehind, isLagging, lagShare, nameOf } from './findings.js';
import { count, duration, size } from './format.js';

const BOOKMARKS_MAX = 200;
const OF_BOOKMARKS = [
  'Bookmark',
  'State',
  'Keys',
  '#Revisions behind',
  '#Holds',
  '#Oldest event',
  'Share of maximum lag',
];
const OF_MEMBERS = ['Member', '#Applied log index', '#Entries behind', '#Watchers', '#Slow watchers'];

export function showLag(root, { follow }) {
  const content = h('div');
  root.append(h('h1', {}, 'Lag'), content);
  follow(({ cluster, bookmarks }) => {
    const rank = (bookmark) => (bookmark.state === 'LOST' ? 3 : Number(isLagging(bookmark)) + lagShare(bookmark));
    const worst = (bookmarks ?? []).toSorted((a, b) => rank(b) - rank(a)).slice(0, BOOKMARKS_MAX);
    const none = bookmarks ? 'There are no bookmarks that you may see.' : 'Bookmarks need a voter that has a leader.';
    const members = cluster.members.toSorted((a, b) => nameOf(a).localeCompare(nameOf(b), 'en', { numeric: true }));
    refresh(
      content,
      h('h2', {}, 'Consumers with bookmarks'),
      table('Bookmarks', [...OF_BOOKMARKS, ...(session.writes ? ['#Action'] : [])], worst.map(bookmarkRow), none),
      bookmarks?.length > worst.length &&
        h('p.faint', {}, `These are the ${BOOKMARKS_MAX} of ${count(bookmarks.length)} bookmarks that lag most.`),
      h('h2', {}, 'Members and their watchers'),
      table(
        'Members',
        OF_MEMBERS,
        members.map((member) => memberRow(cluster, member)),
        'No member is known yet.',
      ),
      h('p.faint', {}, 'A slow watcher reads from history, because it began there or its client does not keep up.'),
    );
  });
}

function bookmarkRow(bookmark) {
  const { name, id, owner, state = 'NEW', lag = {} } = bookmark;
  const names = [h('strong.key', {}, name), owner && h('small', {}, `of ${owner}`)];
  const keys = h('code', {}, rangeText(bookmark));
  const remove = h('button.danger', { id: `delete-${id}`, onclick: () => deleteBookmark(name) }, 'Delete');
  const actions = session.writes ? [remove] : [];
  if (state === 'LOST') return [names, badge('bad', 'lost'), keys, '', '', '', bookmark.lost_reason, ...actions];
  const label = isLagging(bookmark)
    ? badge('warning', 'lags')
    : badge(state === 'NEW' ? 'neutral' : 'good', state.toLowerCase());
  const age = lag.revisions && duration(lag.seconds);
  return [names, label, keys, count(lag.revisions), size(lag.bytes), age, meter(lagShare(bookmark)), ...actions];
}

function memberRow(cluster, member) {
  const [name, { report }] = [h('strong', {}, nameOf(member)), member];
  if (!report) return [name, badge('bad', 'no answer'), '', '', ''];
  const slow = report.slowWatchers ? badge('warning', count(report.slowWatchers)) : '0';
  return [name, count(report.appliedIndex), count(entriesBehind(cluster, member)), count(report.watchers), slow];
}

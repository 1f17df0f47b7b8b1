// Who is behind: consumers with bookmarks, members, and watchers.

import { session } from './api.js';
import { nameText, rangeText } from './bytes.js';
import { byName } from './cluster.js';
import { badge, h, meter, refresh, table } from './dom.js';
import { deleteBookmark } from './editor.js';
import { count, duration, size } from './format.js';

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
  follow(({ cluster: { bookmarks, bookmarkCount, members } }) => {
    const worst = bookmarks ?? [];
    const none = bookmarks ? 'There are no bookmarks that you may see.' : 'Bookmarks need a voter that has a leader.';
    refresh(
      content,
      h('h2', {}, 'Consumers with bookmarks'),
      table('Bookmarks', [...OF_BOOKMARKS, ...(session.writes ? ['#Action'] : [])], worst.map(bookmarkRow), none),
      bookmarkCount > worst.length &&
        h('p.faint', {}, `These are the ${worst.length} of ${count(bookmarkCount)} bookmarks that lag most.`),
      h('h2', {}, 'Members and their watchers'),
      table('Members', OF_MEMBERS, byName(members).map(memberRow), 'No member is known yet.'),
      h('p.faint', {}, 'A slow watcher reads from history, because it began there or its client does not keep up.'),
    );
  });
}

function bookmarkRow(bookmark) {
  const { name, id, owner, state, lag } = bookmark;
  const names = [h('strong.key', {}, nameText(name)), owner && h('small', {}, `of ${nameText(owner)}`)];
  const keys = h('code', {}, rangeText(bookmark));
  const remove = h('button.danger', { id: `delete-${id}`, onclick: () => deleteBookmark(name) }, 'Delete');
  const actions = session.writes ? [remove] : [];
  if (state === 'LOST') return [names, badge('bad', 'lost'), keys, '', '', '', bookmark.lostReason, ...actions];
  const label = bookmark.lags
    ? badge('warning', 'lags')
    : badge(state === 'NEW' ? 'neutral' : 'good', state.toLowerCase());
  const age = lag.revisions > 0 && duration(lag.seconds);
  return [names, label, keys, count(lag.revisions), size(lag.bytes), age, meter(bookmark.lagPercent / 100), ...actions];
}

function memberRow(member) {
  const [name, { report }] = [h('strong', {}, member.name), member];
  if (!report) return [name, badge('bad', member.state), '', '', ''];
  const slow = report.slowWatchers ? badge('warning', count(report.slowWatchers)) : '0';
  return [
    name,
    count(report.appliedIndex),
    member.lagEntries !== null && count(member.lagEntries),
    count(report.watchers),
    slow,
  ];
}

// What has happened in the cluster, as its members remember it since their start: elections, alarms, repairs, changes of
// members and large deletes.

import { inTenant } from './api.js';
import { escaped, prefixOf, rangeText } from './bytes.js';
import { badge, h, href, table } from './dom.js';
import { moment, shortened } from './format.js';

const ROWS_MAX = 50;
/** Each member tells of an alarm. The same text within this time is one event. */
const SAME_SECONDS = 5;
const LEVELS = { election: 'warning', alarm: 'bad', repair: 'warning', delete: 'bad' };

/** The happenings of all `members` of `api/samples`, each once, the newest first. */
export function happeningsOf(members) {
  // In a new cluster, only the winner of an election may know its own name yet.
  const noted = members.flatMap(({ happenings }) => happenings);
  const isNamedElsewhere = (it) => it.isUnnamed && noted.some((other) => other.term === it.term && !other.isUnnamed);
  const all = noted.filter((it) => !isNamedElsewhere(it)).sort((a, b) => a.time - b.time);
  const isAlike = (a, b) => a.text === b.text && a.revision === b.revision && Math.abs(a.time - b.time) <= SAME_SECONDS;
  // A member that was away learns of an election much later.
  const isSame = (a, b) => (a.term !== undefined && a.term === b.term) || isAlike(a, b);
  return all.filter((it, index) => all.findIndex((other) => isSame(it, other)) === index).reverse();
}

/** The longest prefix of all keys of a range. The key of a transaction is only that of its first delete. */
function prefixAround(range) {
  const [key, end] = [atob(range.key), atob(range.range_end)];
  const common = [...key].findIndex((byte, index) => byte !== end[index]);
  return prefixOf(range) ?? (common < 0 ? key : key.slice(0, common));
}

function row(it) {
  const page = it.revision && href('changes', { prefix: escaped(prefixAround(it)), revision: it.revision });
  return [
    moment(new Date(1000 * it.time)),
    badge(LEVELS[it.kind] ?? 'neutral', it.kind),
    [it.text, page && [' ', h('a.key', { href: inTenant(it.tenant, page) }, shortened(rangeText(it)))]],
  ];
}

export const timeline = (happenings) =>
  table('Timeline', ['Time', 'Kind', 'What'], happenings.slice(0, ROWS_MAX).map(row), 'Nothing has happened.');

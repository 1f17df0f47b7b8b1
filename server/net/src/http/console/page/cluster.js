// Questions about the answer of `api/cluster`. The member applies the health rules; the pages only show its findings.

export const selfOf = (cluster) => cluster.members.find(({ id }) => id === cluster.self);

export const byName = (members) => members.toSorted((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true }));

/** The level of a badge or a notice for a finding. */
export const levelOf = ({ severity }) => (severity === 'problem' ? 'bad' : 'warning');

/** Whether all members have answered. Otherwise a lack of findings proves nothing. */
export const isComplete = ({ members }) => members.length > 0 && members.every(({ report }) => report);

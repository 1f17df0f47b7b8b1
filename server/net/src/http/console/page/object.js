// Shows Kubernetes objects. The member reads and decodes them, and hides the data of a Secret unless it is asked for.

import { asText, encode, escaped, linesOf } from './bytes.js';
import { badge, h, notice, table } from './dom.js';
import { box, remark } from './value.js';

/** Whether the member should be asked about a value. Until it has answered, no page shows the bytes. */
export const mayBeObject = (bytes) =>
  ['k8s\0', 'k8s:enc:', '\xd9\xd9\xf7'].some((start) => bytes.startsWith(start)) ||
  (/^\s*\{/.test(bytes) && bytes.includes('"apiVersion"'));

export const linesOfObject = (object, form) =>
  form === 'yaml' ? object.yaml.trimEnd().split('\n') : linesOf(encode(object.json), 'json');

/** What an object is, and what to know about it. */
export function objectHeading(object) {
  if (object.isEncrypted)
    return notice('warning', object.title, 'Only the API server has the key. Read it with kubectl.');
  return [
    h('strong.key', {}, object.title),
    badge('neutral', object.apiVersion),
    h('span.faint', {}, `stored as ${object.encoding}`),
    object.damage && badge('bad', `${object.damage} Fields are missing.`),
  ];
}

/** The fields in which two objects differ. */
export function changesBox({ changes, hasMore }) {
  if (!changes.length) return remark('The fields that are shown are the same.');
  const marked = (tag, mark, yaml) => (yaml?.trimEnd().split('\n') ?? []).map((line) => [tag, `${mark} ${line}`]);
  const lines = changes.flatMap(({ path, before, after }) => [
    ['div.path', path],
    ...marked('del', '-', before),
    ...marked('ins', '+', after),
  ]);
  if (hasMore) lines.push(['div.gap', 'Further fields differ. Show the values as YAML to see all.']);
  return box('Difference', lines, ([tag, line]) => h(tag, {}, line));
}

/** A Secret in JSON may have any text in place of base64. */
function fromBase64(text) {
  try {
    return atob(text);
  } catch {
    return '';
  }
}

/** The entries of a Secret without their base64. */
export function secretTable(object) {
  const rows = Object.entries(JSON.parse(object.json).data ?? {}).map(([name, value]) => {
    const bytes = fromBase64(value);
    return [h('span.key', {}, name), h('code', {}, asText(bytes) ?? escaped(bytes))];
  });
  return [h('h2.below', {}, 'Decoded data'), table('Decoded data', ['Name', 'Value'], rows, 'The Secret is empty.')];
}

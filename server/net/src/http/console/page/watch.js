// The changes of a prefix as they happen. The page keeps only the latest ones, and draws at its own pace.

import { Refusal, watch } from './api.js';
import { escaped, prefixRange, unescaped } from './bytes.js';
import { badge, fill, form, go, h, href, refresh, repeat, table, textInput } from './dom.js';
import { clock, count, plural, size } from './format.js';
import { keyLink, prefixField, prefixHeading } from './keys.js';

const EVENTS_MAX = 200;
const PREVIEW_BYTES = 90;
const DRAW_MS = 250;
const RETRY_MS = 1000;

export async function showWatch(root, { parameters, signal }) {
  const prefix = unescaped(parameters.prefix ?? '');
  const field = prefixField(prefix);
  const start = textInput('start', parameters.from, { placeholder: 'now', size: 12, pattern: '[0-9]*' });
  const [status, list] = [h('div.bar'), h('div')];
  let [events, total, drawn, isPaused] = [[], 0, undefined, false];
  let [next, state] = [parameters.from ?? '0', ['neutral', 'connecting']];

  const pause = ({ target }) => {
    isPaused = !isPaused;
    target.textContent = isPaused ? 'Resume' : 'Pause';
  };
  const restart = () => go(href('watch', { prefix: field.value, from: start.value }));
  root.append(
    prefixHeading('watch', 'Watch', prefix),
    form(
      'form.bar',
      restart,
      h('label.wide', {}, 'Prefix', field),
      h('label', {}, 'From revision', start),
      h('button.primary', { id: 'watch' }, 'Watch'),
      h('button', { type: 'button', onclick: pause }, 'Pause'),
    ),
    status,
    list,
  );

  repeat(DRAW_MS, signal, () => {
    const shown = total > EVENTS_MAX ? `; the latest ${EVENTS_MAX} are kept` : '';
    refresh(status, badge(...state), h('span.faint', {}, plural(total, 'event'), shown));
    if (isPaused || drawn === total) return;
    drawn = total;
    const headings = ['Received', '#Revision', 'Change', 'Key', 'Value', '#Size'];
    fill(list, table('Events', headings, events.map(row).reverse(), 'No change yet.'));
  });

  await repeat(RETRY_MS, signal, async () => {
    try {
      for await (const response of watch({ ...prefixRange(prefix), start_revision: next }, signal)) {
        if (!response.created || next === '0') {
          // A later attempt continues after this revision.
          const seen = BigInt(response.events.at(-1)?.kv.mod_revision ?? response.header.revision);
          if (seen >= BigInt(next)) next = String(seen + 1n);
        }
        events = events.concat(response.events.slice(-EVENTS_MAX).map(summary)).slice(-EVENTS_MAX);
        total += response.events.length;
        state = ['good', 'live'];
      }
    } catch (error) {
      const isFinal = error instanceof Refusal && !error.isTemporary;
      state = isFinal ? ['bad', 'ended'] : ['warning', 'reconnecting'];
      if (isFinal) throw error;
    }
  });
}

function summary({ type, kv }) {
  const value = atob(kv.value ?? '');
  const preview = escaped(value.slice(0, PREVIEW_BYTES)) + (value.length > PREVIEW_BYTES ? '…' : '');
  const change = type === 'DELETE' ? 'deleted' : kv.version === '1' ? 'created' : 'changed';
  return { time: new Date(), revision: kv.mod_revision, change, key: atob(kv.key), preview, bytes: value.length };
}

function row({ time, revision, change, key, preview, bytes }) {
  const link = keyLink(key, escaped(key), revision);
  link.id = `event-${revision}-${btoa(key)}`;
  const level = { created: 'good', changed: 'neutral', deleted: 'bad' }[change];
  return [
    clock(time),
    count(revision),
    badge(level, change),
    link,
    h('code', {}, preview),
    change !== 'deleted' && size(bytes),
  ];
}

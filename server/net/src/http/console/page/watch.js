// The changes of a prefix as they happen. The page keeps only the latest ones, and draws at its own pace.

import { Refusal, call, watch } from './api.js';
import { escaped, prefixRange, unescaped } from './bytes.js';
import { badge, fill, form, go, h, href, refresh, repeat, table, textInput } from './dom.js';
import { moment, plural, revisionText, size } from './format.js';
import { keyLink, prefixField, prefixHeading } from './keys.js';
import { mayBeObject } from './object.js';
import { timesOf } from './times.js';
import { preview } from './value.js';

const EVENTS_MAX = 200;
/** How many Kubernetes objects one call decodes. The member takes no more. */
const OBJECTS_AT_ONCE = 25;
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
    const headings = ['Time', '#Revision', 'Change', 'Key', 'Value', '#Size'];
    fill(list, table('Events', headings, events.map(row).reverse(), 'No change yet.'));
  });

  repeat(DRAW_MS, signal, async () => {
    const undecoded = events.filter((event) => event.object === undefined).slice(-OBJECTS_AT_ONCE);
    if (!undecoded.length) return;
    const request = { events: undecoded.map(({ key, revision }) => ({ key: btoa(key), revision })) };
    // The next round tries again.
    const answer = await call('api/events', request, signal).catch(() => undefined);
    if (!answer) return;
    undecoded.forEach((event, index) => (event.object = answer.objects[index]));
    drawn = undefined;
  });

  repeat(DRAW_MS, signal, async () => {
    const untimed = events.filter((event) => event.time === undefined);
    const revisions = untimed.map(({ revision }) => revision);
    // The next round tries again.
    const times = untimed.length ? await timesOf(revisions, signal).catch(() => []) : [];
    times.forEach((time, index) => (untimed[index].time = time));
    if (times.length) drawn = undefined;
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

/** What the page keeps of an event. `object` is null for an ordinary value, and undefined until the member has said. */
function summary({ type, kv }) {
  const value = atob(kv.value ?? '');
  const change = type === 'DELETE' ? 'deleted' : kv.version === '1' ? 'created' : 'changed';
  const [key, object] = [atob(kv.key), mayBeObject(value) ? undefined : null];
  return {
    revision: kv.mod_revision,
    change,
    key,
    text: preview(value),
    object,
    bytes: value.length,
  };
}

function valueCell(text, object) {
  if (object === null) return text && h('code', {}, text);
  if (!object) return h('span.faint', {}, '…');
  return [
    h('strong', {}, object.title),
    object.changes.map((change) => h('div', {}, h('code', {}, change))),
    object.more > 0 && h('small', {}, `and ${plural(object.more, 'further field')}`),
  ];
}

function row({ time, revision, change, key, text, object, bytes }) {
  const link = keyLink(key, escaped(key), revision);
  link.id = `event-${revision}-${btoa(key)}`;
  const level = { created: 'good', changed: 'neutral', deleted: 'bad' }[change];
  return [
    time === undefined ? '…' : moment(time),
    revisionText(revision),
    badge(level, change),
    link,
    valueCell(text, object),
    change !== 'deleted' && size(bytes),
  ];
}

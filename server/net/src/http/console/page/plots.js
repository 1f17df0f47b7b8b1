// Plots of the last hour, of the whole cluster or of one member, and the timeline. Each member keeps its own samples.

import { call } from './api.js';
import { nameText } from './bytes.js';
import { fill, go, h, href, refresh, repeat, select } from './dom.js';
import { clock, count, micros, rounded, size } from './format.js';
import { happeningsOf, timeline } from './timeline.js';

/** Members take their samples at the multiples of this time. */
const INTERVAL_SECONDS = 5;
const REFRESH_MS = 5000;
const SPANS = [
  ['60', '60 minutes'],
  ['15', '15 minutes'],
  ['5', '5 minutes'],
];
/** The size of a plot, and the edges of its curve. */
const [WIDTH, HEIGHT, LEFT, RIGHT, TOP, BOTTOM] = [370, 140, 54, 366, 12, 118];

// A figure is a function of a sample and the one before it. It is not finite where it is not known.
const gauge = (name) => (sample) => sample[name] ?? NaN;
const ratio = (name, per) => (sample, before) => (sample[name] - before?.[name]) / (sample[per] - before?.[per]);
const rate = (name) => ratio(name, 'time');
const whole = (value) => (Number.isInteger(value) ? count(value) : rounded(value));

const delay = (seconds) => micros(1e6 * seconds);

// The figure of the cluster comes from those of its members. Each member applies all writes, so these are not added.
const sum = (values) => values.reduce((total, value) => total + value);
const highest = (values) => Math.max(...values);

const PLOTS = [
  ['Requests a second', rate('requests'), rounded, sum],
  ['Errors a second', rate('errors'), rounded, sum],
  ['Latency, 99 % below', gauge('p99Seconds'), delay, highest],
  ['Latency, mean', ratio('requestSeconds', 'requests'), delay, highest],
  ['Writes a second', rate('writes'), rounded, highest],
  ['Reads a second', rate('reads'), rounded, sum],
  ['Watch events a second', rate('events'), rounded, sum],
  ['Sync of the log, mean', ratio('syncSeconds', 'syncs'), delay, highest],
  ['CPU, of one core', rate('cpuSeconds'), (share) => `${rounded(100 * share)} %`, highest],
  ['Memory', gauge('memoryBytes'), size, highest],
  ['Size of the data', gauge('dataBytes'), size, highest],
  ['Keys', gauge('keys'), whole, highest],
  ['Connections', gauge('connections'), whole, sum],
  ['Watchers', gauge('watchers'), whole, sum],
  ['Slow watchers', gauge('slowWatchers'), whole, sum],
];

export async function showPlots(root, { parameters, signal }) {
  const [minutes] = SPANS.find(([span]) => span === parameters.minutes) ?? SPANS[0];
  const show = (change) => go(href('plots', { ...parameters, ...change }));
  const [remark, chooser, plots, events] = [h('span.faint'), h('label.end'), h('div.plots'), h('div')];
  root.append(
    h('h1', {}, 'Last hour'),
    h(
      'div.bar',
      {},
      remark,
      chooser,
      h(
        'label',
        {},
        'Show',
        select('span', SPANS, minutes, (span) => show({ minutes: span })),
      ),
    ),
    plots,
    h('section', {}, h('h2', {}, 'Timeline'), events),
  );
  await repeat(REFRESH_MS, signal, async () => {
    // The frame reports a member that does not answer.
    const { members } = (await call('api/samples', {}, signal).catch(() => undefined)) ?? {};
    if (!members) return;
    const names = [['', 'the cluster'], ...members.map(({ name }) => [name, nameText(name)]).sort()];
    refresh(
      chooser,
      'Of',
      select('member', names, parameters.member ?? '', (member) => show({ member })),
    );
    const chosen = members.filter(({ name }) => !parameters.member || name === parameters.member);
    const missing = chosen.filter(({ rows }) => !rows).map(({ name }) => nameText(name));
    refresh(
      remark,
      !parameters.member && 'Calls and watchers are added up. Other figures are the highest of any member. ',
      missing.length > 0 && h('strong', {}, `Not counted: ${missing.join(', ')}.`),
    );
    const happenings = happeningsOf(members);
    refresh(events, timeline(happenings));
    const tables = chosen.filter(({ rows }) => rows?.length).map(samplesOf);
    if (!tables.length) return fill(plots);
    const end = highest(tables.map((samples) => slotOf(samples.at(-1))));
    const start = end - 60 * minutes;
    const marks = happenings.filter((it) => it.time >= start);
    fill(
      plots,
      PLOTS.map(([title, figure, format, combine]) =>
        plot(title, pointsOf(tables, figure, combine, start), { start, end, format, marks }),
      ),
    );
  });
}

const samplesOf = ({ columns, rows }) =>
  rows.map((row) => Object.fromEntries(columns.map((name, at) => [name, row[at]])));

const slotOf = (sample) => INTERVAL_SECONDS * Math.round(sample.time / INTERVAL_SECONDS);

/** One point for each time from `start` on at which any member has a sample. */
function pointsOf(tables, figure, combine, start) {
  const slots = new Map();
  for (const samples of tables) {
    // The first sample of a member may share its slot with the second.
    const own = new Map(samples.map((sample, at) => [slotOf(sample), figure(sample, samples[at - 1])]));
    own.forEach((value, slot) => slots.set(slot, [...(slots.get(slot) ?? []), value].filter(Number.isFinite)));
  }
  const points = [...slots].map(([slot, values]) => ({ time: slot, value: values.length ? combine(values) : NaN }));
  return points.filter((point) => point.time >= start).sort((a, b) => a.time - b.time);
}

/** A round number that is not below `value`. */
function ceiling(value, isSize) {
  if (!value) return isSize ? 1024 : 1;
  if (isSize) return 2 ** Math.ceil(Math.log2(value));
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 4, 6, 8, 10].find((factor) => factor * power >= value) * power;
}

function plot(title, points, { start, end, format, marks }) {
  const known = points.filter(({ value }) => Number.isFinite(value));
  const most = Math.max(0, ...known.map(({ value }) => value));
  const top = ceiling(most, format === size);
  const x = (time) => LEFT + ((RIGHT - LEFT) * (time - start)) / (end - start);
  const y = (value) => BOTTOM - ((BOTTOM - TOP) * value) / top;
  const timeText = (time) => clock(new Date(1000 * time));

  const runs = [[]];
  points.forEach((point) => (Number.isFinite(point.value) ? runs.at(-1).push(point) : runs.push([])));
  const curves = runs
    .filter((run) => run.length)
    .map((run) => {
      const line = run.map(({ time, value }) => `${x(time).toFixed(1)},${y(value).toFixed(1)}`).join(' ');
      return [
        h('path.area', { d: `M${x(run[0].time)},${BOTTOM} ${line} V${BOTTOM}Z` }),
        h('path.curve', { d: `M${line} h0` }),
      ];
    });
  const grid = [0, top / 2, top].map((value) => [
    h('line.grid', { x1: LEFT, x2: RIGHT, y1: y(value), y2: y(value) }),
    h('text', { x: LEFT - 6, y: y(value) + 3, 'text-anchor': 'end' }, format(value)),
  ]);
  const times = [
    [start, 'start'],
    [(start + end) / 2, 'middle'],
    [end, 'end'],
  ].map(([time, anchor]) =>
    h('text', { x: x(time), y: HEIGHT - 6, 'text-anchor': anchor }, timeText(time).slice(0, 5)),
  );

  const ticks = marks.map((it) => h('path.mark', { d: `M${x(Math.min(it.time, end))},${BOTTOM} v4` }));

  const latest = Number.isFinite(points.at(-1).value) ? format(points.at(-1).value) : '–';
  const [readout, cursor] = [h('output', { 'aria-live': 'off' }, latest), h('path.cursor')];
  let pointed;
  function point(index) {
    pointed = known[index] && index;
    const { time, value } = known[index] ?? {};
    cursor.setAttribute('d', time ? `M${x(time)},${TOP} V${BOTTOM}` : '');
    fill(readout, time ? `${format(value)} at ${timeText(time)}` : latest);
  }
  const onpointermove = ({ clientX, currentTarget }) => {
    const { left, width } = currentTarget.getBoundingClientRect();
    point(
      Math.max(
        0,
        known.findLastIndex(({ time }) => x(time) <= (WIDTH * (clientX - left)) / width),
      ),
    );
  };
  const onkeydown = ({ key }) => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[key];
    if (step) point(Math.min(known.length - 1, Math.max(0, (pointed ?? known.length) + step)));
  };
  const attributes = {
    id: `plot-${title.replace(/\W+/g, '-')}`,
    viewBox: `0 0 ${WIDTH} ${HEIGHT}`,
    tabindex: 0,
    role: 'img',
    'aria-label': `${title}: at most ${format(most)}`,
    onpointermove,
    onkeydown,
    onpointerleave: () => point(undefined),
  };
  const picture = h('svg', attributes, grid, times, curves, ticks, cursor);
  return h('figure.card', {}, h('figcaption', {}, title, readout), picture);
}

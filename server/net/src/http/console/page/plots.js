// Plots of this member's last hour, from the samples that it keeps.

import { call } from './api.js';
import { fill, go, h, href, repeat, select } from './dom.js';
import { clock, count, rounded, size } from './format.js';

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

const PLOTS = [
  ['Writes a second', rate('writes'), rounded],
  ['Reads a second', rate('reads'), rounded],
  ['Watch events a second', rate('events'), rounded],
  ['Sync of the log, mean', ratio('syncSeconds', 'syncs'), (seconds) => `${rounded(1000 * seconds)} ms`],
  ['CPU, of one core', rate('cpuSeconds'), (share) => `${rounded(100 * share)} %`],
  ['Memory', gauge('memoryBytes'), size],
  ['Size of the data', gauge('dataBytes'), size],
  ['Keys', gauge('keys'), whole],
  ['Connections', gauge('connections'), whole],
  ['Watchers', gauge('watchers'), whole],
  ['Slow watchers', gauge('slowWatchers'), whole],
];

export async function showPlots(root, { parameters, signal }) {
  const [minutes] = SPANS.find(([span]) => span === parameters.minutes) ?? SPANS[0];
  const plots = h('div.plots');
  root.append(
    h('h1', {}, 'Last hour'),
    h(
      'div.bar',
      {},
      h('span.faint', {}, 'Figures of this member, every 5 seconds since its start.'),
      h(
        'label.end',
        {},
        'Show',
        select('span', SPANS, minutes, (span) => go(href('plots', { minutes: span }))),
      ),
    ),
    plots,
  );
  await repeat(REFRESH_MS, signal, async () => {
    // The frame reports a member that does not answer.
    const answer = await call('api/samples', {}, signal).catch(() => undefined);
    if (!answer?.rows.length) return;
    const samples = answer.rows.map((row) => Object.fromEntries(answer.columns.map((name, at) => [name, row[at]])));
    const end = samples.at(-1).time;
    const start = end - 60 * minutes;
    fill(
      plots,
      PLOTS.map(([title, figure, format]) => {
        const points = samples.map((sample, at) => ({ time: sample.time, value: figure(sample, samples[at - 1]) }));
        return plot(
          title,
          points.filter(({ time }) => time >= start),
          { start, end, format },
        );
      }),
    );
  });
}

/** A round number that is not below `value`. */
function ceiling(value, isSize) {
  if (!value) return isSize ? 1024 : 1;
  if (isSize) return 2 ** Math.ceil(Math.log2(value));
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 4, 6, 8, 10].find((factor) => factor * power >= value) * power;
}

function plot(title, points, { start, end, format }) {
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
  return h('figure.card', {}, h('figcaption', {}, title, readout), h('svg', attributes, grid, times, curves, cursor));
}

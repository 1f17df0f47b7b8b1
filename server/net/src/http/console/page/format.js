// Numbers, sizes and times for people.

/** An integer with separators. A text or a BigInt keeps all of its digits. */
export const count = (value) => BigInt(value ?? 0).toLocaleString('en-US');

/** A revision without separators, so that it can be copied into a command. */
export const revisionText = (value) => String(value ?? 0);

export const plural = (value, one, many = `${one}s`) => `${count(value)} ${String(value) === '1' ? one : many}`;

/** A number with three significant digits. */
export const rounded = (value) => value.toLocaleString('en-US', { maximumSignificantDigits: 3 });

export function size(bytes) {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB', 'EiB'];
  let [value, unit] = [Number(bytes ?? 0), 0];
  for (; value >= 1024; unit++) value /= 1024;
  return `${value >= 1000 ? Math.round(value) : rounded(value)} ${units[unit]}`;
}

export function duration(seconds) {
  const value = Number(seconds ?? 0);
  const [length, unit] = [
    [86400, 'day'],
    [3600, 'hour'],
    [60, 'minute'],
  ].find(([it]) => value >= 2 * it) ?? [1, 'second'];
  return plural(Math.floor(value / length), unit);
}

export const clock = (date) => date.toLocaleTimeString('en-GB');

/** A time with its zone, as commands read it, and its day unless that is today. `null` stands for a time that is not known. */
export function moment(date) {
  if (!date) return 'time not known';
  const isToday = date.toDateString() === new Date().toDateString();
  const [offset] = /[+-]\d{4}/.exec(date.toTimeString());
  const time = clock(date) + (offset === '+0000' ? 'Z' : `${offset.slice(0, 3)}:${offset.slice(3)}`);
  return isToday ? time : `${date.toLocaleDateString('sv-SE')} ${time}`;
}

/** A short time, given in microseconds. */
export function micros(value) {
  if (value > 0 && value < 10) return '< 0.01 ms';
  return value >= 1e6 ? `${rounded(value / 1e6)} s` : `${rounded(Math.round(value / 10) / 100)} ms`;
}

const NAME_LETTERS_MAX = 120;

/** A name without the middle, if it is long. Its ends tell most. */
export function shortened(name) {
  const letters = [...name];
  if (letters.length <= NAME_LETTERS_MAX) return name;
  return `${letters.slice(0, NAME_LETTERS_MAX - 41).join('')}…${letters.slice(-40).join('')}`;
}

/** The id of a lease, as `etcdctl` writes it. */
export function leaseId(id) {
  const value = BigInt(id);
  return value < 0n ? `-${(-value).toString(16).padStart(15, '0')}` : value.toString(16).padStart(16, '0');
}

/** The reverse of `leaseId`, or undefined. */
export function parseLeaseId(text) {
  const [, sign, digits] = /^(-?)([0-9a-f]{1,16})$/i.exec(text) ?? [];
  return digits && BigInt.asIntN(64, BigInt(`0x${digits}`) * (sign ? -1n : 1n));
}

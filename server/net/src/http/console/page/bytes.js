// Keys and values are bytes. Here they are strings with one character for each byte, as `atob` returns them, so they
// sort as in the store. This file turns them into text for people, and back.

const STRICT = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });
const hex = (byte) => byte.charCodeAt(0).toString(16).padStart(2, '0');
const escapeAll = (bytes) => [...bytes].map((byte) => `\\x${hex(byte)}`).join('');

export function toArray(bytes) {
  const array = new Uint8Array(bytes.length);
  for (let index = 0; index < bytes.length; index++) array[index] = bytes.charCodeAt(index);
  return array;
}

export const encode = (text) =>
  Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join('');

function decode(bytes) {
  try {
    return STRICT.decode(toArray(bytes));
  } catch {
    return undefined;
  }
}

/** The bytes as text, or undefined if they are binary. */
export function asText(bytes) {
  const text = decode(bytes);
  return text !== undefined && !/[^\P{Cc}\t\n\r]/u.test(text) ? text : undefined;
}

/** Characters that are invisible, or change how others are shown. Line feeds and tabs do not count. */
const HIDDEN = /[^\P{C}\t\n]|[^\P{Z} ]/gu;

/** A text with `\xNN` for each byte of a hidden character. */
export const visible = (text) => text.replace(HIDDEN, (letter) => escapeAll(encode(letter)));

/**
 * Any bytes as one line, with `\xNN` for a byte that is invisible or not UTF-8, and `\\` for a backslash. A space at
 * either end is invisible, too.
 */
export function escaped(bytes) {
  return bytes.replace(
    /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^ -~]|\\|^ | $/g,
    (part) => {
      const letter = decode(part);
      if (letter === '\\') return '\\\\';
      return letter === undefined || /[\p{C}\p{Z}]/u.test(letter) ? escapeAll(part) : letter;
    },
  );
}

/** The name of a bookmark, a user or a member, in the notation of keys. */
export const nameText = (name) => escaped(encode(name));

/** The reverse of `escaped`. */
export const unescaped = (text) =>
  encode(text).replace(/\\x([0-9a-f]{2})|\\\\/gi, (_, code) => (code ? String.fromCharCode(parseInt(code, 16)) : '\\'));

/** Any bytes as one word for a shell. */
export function shellWord(bytes) {
  if (/^[\w@%+:,./-]+$/.test(bytes)) return bytes;
  if (/^[ -~]*$/.test(bytes)) return `'${bytes.replaceAll("'", "'\\''")}'`;
  const octal = (byte) => `\\${byte.charCodeAt(0).toString(8).padStart(3, '0')}`;
  return `$'${bytes.replace(/[^ -~]|['\\]/g, octal)}'`;
}

/** The first key after all keys with a prefix. A zero byte means that there is none. */
export function prefixEnd(prefix) {
  const kept = prefix.replace(/\xff+$/, '');
  return kept ? kept.slice(0, -1) + String.fromCharCode(kept.charCodeAt(kept.length - 1) + 1) : '\0';
}

/** The fields of a request for the keys with a prefix, from the key `from` on. */
export const prefixRange = (prefix, from = '') => ({
  key: btoa((from > prefix ? from : prefix) || '\0'),
  range_end: btoa(prefixEnd(prefix)),
});

/** The prefix whose keys a range of the API has, or undefined. */
export function prefixOf({ key = '', range_end = '' }) {
  const prefix = atob(key) === '\0' ? '' : atob(key);
  return atob(range_end) === prefixEnd(prefix) ? prefix : undefined;
}

/** A range of the API, for people. */
export function rangeText(range) {
  const [prefix, key, end] = [prefixOf(range), escaped(atob(range.key ?? '')), atob(range.range_end ?? '')];
  if (prefix !== undefined) return `${escaped(prefix)}*`;
  return end ? `${key} … ${end === '\0' ? '' : escaped(end)}` : key;
}

/** The first form that fits a value: json, text or hex. */
export function formOf(bytes) {
  const text = asText(bytes);
  if (text === undefined) return 'hex';
  try {
    return typeof JSON.parse(text) === 'object' ? 'json' : 'text';
  } catch {
    return 'text';
  }
}

/** The lines of a value in a form that fits it. */
export function linesOf(bytes, form) {
  if (!bytes) return [];
  if (form === 'hex') return hexLines(bytes);
  return form === 'json' ? jsonLines(asText(bytes)) : asText(bytes).split('\n');
}

/** A narrower window has no room for 16 bytes in a line. */
const HEX_WINDOW_PX_MIN = 660;

function hexLines(bytes) {
  const width = innerWidth < HEX_WINDOW_PX_MIN ? 8 : 16;
  return bytes.match(new RegExp(`.{1,${width}}`, 'gs')).map((row, index) => {
    const offset = (width * index).toString(16).padStart(8, '0');
    return `${offset}  ${[...row]
      .map(hex)
      .join(' ')
      .padEnd(3 * width - 1)}  ${row.replace(/[^ -~]/g, '.')}`;
  });
}

/** Indents valid JSON. It moves tokens and parses none, because `JSON.parse` rounds large numbers and reorders keys. */
function jsonLines(text) {
  const INDENT_MAX = 40;
  const lines = [''];
  let depth = 0;
  const add = (token) => (lines[lines.length - 1] += token);
  const newLine = (change) => lines.push('  '.repeat(Math.min((depth += change), INDENT_MAX)));
  for (const [token] of text.matchAll(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/gs)) {
    if (token === '}' || token === ']') newLine(-1);
    add(token === ':' ? ': ' : token);
    if (token === '{' || token === '[') newLine(1);
    if (token === ',') newLine(0);
  }
  return lines;
}

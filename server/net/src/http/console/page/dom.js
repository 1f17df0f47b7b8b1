// Builds elements. A string always becomes a text node, so keys and values are never read as HTML. Its hidden
// characters are escaped, so none can reverse the direction of writing.

import { visible } from './bytes.js';

const SVG = new Set(['svg', 'path', 'line', 'text']);
const present = (children) =>
  children
    .flat(Infinity)
    .filter((child) => child || child === 0)
    .map((child) => (typeof child === 'string' ? visible(child) : child));

/** An element. `tag` may have classes, as in `div.card`. Attributes that begin with `on` are listeners. */
export function h(tag, attributes, ...children) {
  const [name, ...classes] = tag.split('.');
  const element = SVG.has(name)
    ? document.createElementNS('http://www.w3.org/2000/svg', name)
    : document.createElement(name);
  if (classes.length) element.classList.add(...classes);
  for (const [key, value] of Object.entries(attributes ?? {})) {
    if (key.startsWith('on')) element.addEventListener(key.slice(2), value);
    else if (value !== false && value !== undefined) element.setAttribute(key, value === true ? '' : value);
  }
  element.append(...present(children));
  return element;
}

/** Replaces the children of an element. The focus stays on an element with the same id. */
export function fill(element, ...children) {
  const focused = element.contains(document.activeElement) && document.activeElement.id;
  element.replaceChildren(...present(children));
  if (focused) document.getElementById(focused)?.focus({ preventScroll: true });
}

/** Like `fill` for a regular refresh. It keeps the children that are unchanged, and so a selection of their text. */
export function refresh(element, ...children) {
  const before = [...element.childNodes];
  const after = present(children).map((child) => (child instanceof Node ? child : new Text(child)));
  if (before.length !== after.length) return fill(element, after);
  const focused = document.activeElement.id;
  before.forEach((child, index) => child.isEqualNode(after[index]) || child.replaceWith(after[index]));
  if (focused) document.getElementById(focused)?.focus({ preventScroll: true });
}

/** The address of a page. Empty parameters are left out. */
export function href(page, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)).toString();
  return `#${page}${query && '?'}${query.replaceAll('%2F', '/')}`;
}

/**
 * A table. A heading that begins with `#` is that of a column of numbers. On a narrow screen, each row of a table with
 * many columns becomes a paragraph, in which every cell has its heading before it.
 */
export function table(name, headings, rows, emptyText) {
  if (!rows.length) return h('div.card', {}, h('p.empty', {}, emptyText));
  const cell = (tag, column, content) =>
    h(
      headings[column].startsWith('#') ? `${tag}.number` : tag,
      { 'data-heading': headings[column].replace('#', '') },
      content,
    );
  const head = h(
    'tr',
    {},
    headings.map((heading, column) => cell('th', column, heading.replace('#', ''))),
  );
  const body = rows.map((row) =>
    h(
      'tr',
      {},
      row.map((content, column) => cell('td', column, content)),
    ),
  );
  return h(
    'div.card',
    {},
    h(
      headings.length > 3 ? 'table.wraps' : 'table',
      { 'aria-label': name },
      h('thead', {}, head),
      h('tbody', {}, body),
    ),
  );
}

/** `level` is good, warning, bad or neutral. */
export const badge = (level, text) => h(`span.badge.${level}`, {}, text);

export const notice = (level, title, ...details) =>
  h(
    `div.notice.${level}`,
    {},
    h('strong', {}, title),
    present(details).map((detail) => h('p', {}, detail)),
  );

/** Figures side by side, each `[name, value, remark]`. */
export const tiles = (figures) =>
  h(
    'dl.tiles',
    {},
    figures.map(([name, value, remark]) =>
      h('div.card', {}, h('dt', {}, name), h('dd', {}, value, remark && h('small', {}, remark))),
    ),
  );

/** A bar that is filled to a share between 0 and 1. */
export function meter(share) {
  const filled = h('div');
  filled.style.width = `${Math.min(100, 100 * share).toFixed(1)}%`;
  return h('div.meter', { role: 'img', 'aria-label': `${Math.round(100 * share)} %` }, filled);
}

export const textInput = (id, value, attributes) =>
  h('input', { id, value, autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false', ...attributes });

/** A list to choose from, each option `[value, text]`. */
export const select = (id, options, chosen, choose) =>
  h(
    'select',
    { id, onchange: (event) => choose(event.target.value) },
    options.map(([value, text]) => h('option', { value, selected: value === chosen }, text)),
  );

/** A form that calls `submit` instead of loading another page. */
export function form(tag, submit, ...children) {
  const onsubmit = (event) => {
    event.preventDefault();
    submit();
  };
  return h(tag, { onsubmit }, children);
}

/** Shows a page, also if it is the present one. */
export function go(address) {
  if (location.hash === address) dispatchEvent(new Event('hashchange'));
  else location.hash = address;
}

/** Calls `step` now, and again after each pause, until `signal` aborts. */
export async function repeat(pauseMs, signal, step) {
  while (!signal.aborted) {
    await step();
    await new Promise((resolve) => setTimeout(resolve, pauseMs));
  }
}

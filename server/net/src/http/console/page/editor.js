// The dialogs that change something. They appear only with --console-allow-writes, which the member enforces.

import { callCluster } from './api.js';
import { asText, encode, escaped, nameText, unescaped, visible } from './bytes.js';
import { fill, form, go, h, href, notice, textInput } from './dom.js';

/** Shows a dialog until it is cancelled or `act` has succeeded. */
function ask(title, verb, fields, act) {
  const [failure, confirm] = [h('div', { role: 'alert' }), h('button.primary', {}, verb)];
  async function submit() {
    confirm.disabled = true;
    await act().then(
      () => dialog.close(),
      (error) => fill(failure, notice('bad', error.message)),
    );
    confirm.disabled = false;
  }
  const cancel = h('button.end', { type: 'button', onclick: () => dialog.close() }, 'Cancel');
  const dialog = h(
    'dialog',
    { 'aria-label': title, onclose: () => dialog.remove() },
    form('form.stack', submit, h('h1', {}, title), fields, failure, h('div.bar', {}, cancel, confirm)),
  );
  document.body.append(dialog);
  dialog.showModal();
}

/** Runs an operation only if the key is still as the page has shown it. Without `pair`, the key must not exist. */
async function change(key, pair, operation) {
  const compare = [{ key: btoa(key), target: 'MOD', result: 'EQUAL', mod_revision: pair?.mod_revision ?? '0' }];
  const { succeeded } = await callCluster('v3/kv/txn', { compare, success: [operation] });
  if (!succeeded) {
    throw new Error(pair ? 'The key has changed meanwhile, so nothing was done. Reload the page.' : 'The key exists.');
  }
  go(href('key', { key: escaped(key) }));
}

/** Edits the value of `pair`, which keeps its lease. Without a pair, this creates a key. */
export function editKey({ key, pair }) {
  const bytes = atob(pair?.value ?? '');
  const text = asText(bytes);
  // A text area would drop carriage returns, and obey other hidden characters.
  const hasEscapes = text === undefined || visible(text) !== text;
  const name = textInput('name', escaped(key), { required: true, readonly: !!pair });
  const value = h('textarea', { rows: 14, spellcheck: 'false', autofocus: !!pair }, hasEscapes ? escaped(bytes) : text);
  const fields = [
    h('label', {}, 'Key', name),
    h('label', {}, hasEscapes ? 'Value, with \\xNN for a byte and \\\\ for a backslash' : 'Value', value),
  ];
  ask(pair ? 'Edit the key' : 'New key', 'Save', fields, () => {
    const [target, written] = [unescaped(name.value), (hasEscapes ? unescaped : encode)(value.value)];
    return change(target, pair, { request_put: { key: btoa(target), value: btoa(written), ignore_lease: !!pair } });
  });
}

export function deleteKey(key, pair) {
  const operation = { request_delete_range: { key: btoa(key) } };
  ask('Delete this key?', 'Delete', h('p.key', {}, escaped(key)), () => change(key, pair, operation));
}

export function deleteBookmark(name) {
  const fields = [
    h('p.key', {}, nameText(name)),
    h('p', {}, 'Its events are deleted, and its consumer has to list again.'),
  ];
  ask('Delete this bookmark?', 'Delete', fields, () => callCluster('v3/bookmark/delete', { name }));
}

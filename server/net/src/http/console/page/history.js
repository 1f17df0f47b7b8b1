// Reads the changes of one key, the newest first. This file does not touch the DOM.

import { range, watch } from './api.js';

/**
 * The changes of a key up to a revision. A change is `{revision, pair, readAt}`, without a pair for a delete.
 * `readAt` is a revision at which the key was in that state. Unlike `revision`, it was not compacted.
 *
 * Each pair names the revision that wrote it, so a read just before that revision finds the pair before it. If there
 * is none, the key may have been deleted earlier. Only a watch can find that revision. It reads all history, so it
 * runs only on request.
 */
export class History {
  changes = [];
  /** Why `older` finds no more: `absent` (the key did not exist then), `compacted` or `complete`. */
  end;
  #key;
  #signal;
  /** The revision to read next. 0 is the current one. */
  #next;

  constructor(key, revision, signal) {
    [this.#key, this.#next, this.#signal] = [btoa(key), revision, signal];
  }

  /** Reads up to `count` further changes. */
  async older(count) {
    for (let left = count; left > 0 && !this.end; left--) {
      try {
        const {
          header,
          kvs: [pair],
        } = await range({ key: this.#key, revision: String(this.#next) }, this.#signal);
        this.#next ||= BigInt(header.revision);
        if (pair) this.#add(BigInt(pair.mod_revision), pair);
        else this.end = 'absent';
      } catch (error) {
        if (!error.isCompacted) throw error;
        this.end = 'compacted';
      }
    }
  }

  /** After the end `absent`: looks for the delete before it, in the history from the revision `first` on. */
  async findDelete(first) {
    let latest;
    const request = { key: this.#key, start_revision: String(first), filters: ['NOPUT'] };
    for await (const { created, events } of watch(request, this.#signal)) {
      const revisions = events.map(({ kv }) => BigInt(kv.mod_revision));
      latest = revisions.findLast((revision) => revision <= this.#next) ?? latest;
      if (!created && (!events.length || revisions.at(-1) > this.#next)) break;
    }
    if (latest) this.#add(latest, undefined);
    this.end = latest ? undefined : first > 1n ? 'compacted' : 'complete';
  }

  #add(revision, pair) {
    this.changes.push({ revision, pair, readAt: pair ? this.#next : revision });
    this.#next = revision - 1n;
  }
}

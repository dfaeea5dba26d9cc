// Follows the cursors of a listing. A page may be short or empty: only a missing cursor means the end.

import { invalid } from "./errors.js";
import type { Call } from "./operation.js";
import type { Sender } from "./sender.js";
import type { ListOptions } from "./types.js";
import type { KeyJson } from "./wire.js";

const PAGE_MAX = 1_000;

export interface Page<T> {
  items: T[];
  /** The option `cursor` for the next page. Undefined after the last one. */
  cursor: string | undefined;
  /** The `unless` option for `waitItems`. Only pages of a collection have it. */
  tag: string | undefined;
}

export interface PageJson {
  items: KeyJson[];
  cursor: string | null;
}

/** The results of a query. Iterate with `for await`; nothing is read before that. */
export class Listing<T> implements AsyncIterable<T> {
  readonly #read: (cursor: string | undefined, limit: number) => Promise<Page<T>>;
  readonly #options: ListOptions;

  constructor(sender: Sender, call: Call, options: ListOptions, convert: (json: KeyJson) => T) {
    this.#options = options;
    this.#read = async (cursor, limit) => {
      const query = { ...call.query, cursor, limit: Math.min(limit, PAGE_MAX) };
      let response;
      do response = await sender.send<PageJson | undefined>({ ...call, query, isPage: true }, options);
      while (!response.json); // The long poll ended without a change.
      const { json, etag } = response;
      return { items: json.items.map(convert), cursor: json.cursor ?? undefined, tag: etag };
    };
  }

  /** Reads one page, which may be short or empty although more follow. */
  async page(...none: []): Promise<Page<T>> {
    rejectArguments(none);
    return this.#read(this.#options.cursor, this.#options.limit ?? PAGE_MAX);
  }

  /** Reads all results, up to the option `limit`. */
  async toArray(...none: []): Promise<T[]> {
    rejectArguments(none);
    const all = [];
    for await (const item of this) all.push(item);
    return all;
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<T, void> {
    let { cursor, limit: left = Infinity } = this.#options;
    while (left > 0) {
      const page = await this.#read(cursor, left);
      for (const item of page.items.slice(0, left)) {
        this.#options.signal?.throwIfAborted();
        yield item;
      }
      if (page.cursor === undefined) return;
      cursor = page.cursor;
      left -= page.items.length;
    }
  }
}

function rejectArguments(surplus: unknown[]): void {
  if (surplus.length > 0) throw invalid("pass limit and cursor to the call that creates the listing");
}

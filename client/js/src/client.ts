// The public operations. Each validates its arguments and builds a request, which `sender.ts` sends.

import { bytes } from "./bytes.js";
import * as calls from "./calls.js";
import { adminCall, pathOf, LONG_POLL_MS } from "./calls.js";
import * as check from "./validate.js";
import type { OptionsArg } from "./validate.js";
import { ConflictError, invalid, QuorateError } from "./errors.js";
import { encode, isPlain, type JsonObject, objectsIn } from "./json.js";
import { Listing, type Page } from "./listing.js";
import { Lease, type Lock } from "./lock.js";
import * as many from "./multi-key.js";
import type { Call } from "./operation.js";
import { backoff } from "./retry.js";
import { type SendOptions, Sender } from "./sender.js";
import { now, sleep } from "./time.js";
import type * as T from "./types.js";
import * as wire from "./wire.js";

/**
 * A client of one cluster. Create one per thread, and share it. An idle client lets the process exit.
 *
 * Each call tries other nodes until its timeout, and a write is applied once however often it is sent.
 * A call fails with a `QuorateError`. Only after an `UnknownOutcomeError` or a `BatchError` may a write have
 * been applied.
 */
export class Client {
  readonly #sender: Sender;
  /** Acquisitions and releases in progress. */
  readonly #lockTasks = new Set<Promise<unknown>>();

  /** Takes the HTTP addresses of some nodes. It connects at the first call. */
  constructor(nodes: string | readonly string[], ...last: [options: T.ClientOptions]) {
    const addresses = typeof nodes === "string" ? [nodes] : [...check.list(nodes, "the addresses")];
    const options = check.options(last, check.CLIENT);
    check.token(options.token, "token");
    this.#sender = new Sender(addresses, options);
  }

  /** Aborts all calls and the signals of held locks, releases those locks, and closes the connections. */
  async close(): Promise<void> {
    this.#sender.stop();
    await Promise.allSettled(this.#lockTasks);
    await this.#sender.nodes.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** Reads a key. A missing key has no values. */
  async get(bucket: string, key: T.Bytes, ...last: OptionsArg<T.GetOptions>): Promise<T.Got> {
    const options = check.options(last, check.GET);
    return wire.parseGot(await this.#read(calls.target(bucket, key), options));
  }

  /**
   * Writes a value. In a bucket with siblings, it replaces only the values that `context` covers.
   * A plain object is stored as JSON, by default with the content type `application/json`.
   */
  async put(
    bucket: string,
    key: T.Bytes,
    value: T.Bytes | object,
    ...last: OptionsArg<T.PutOptions>
  ): Promise<T.Written> {
    const options = check.options(last, check.PUT);
    if (isPlain(value)) {
      value = encode(value);
      options.contentType ??= "application/json";
    }
    return this.#write(calls.put(calls.target(bucket, key), value, options), options);
  }

  /**
   * Sets fields of a document, and removes those that are `null`. It needs no context, and creates a missing
   * document. Nested objects are patches too; an array is replaced whole. The mode is document or strong.
   */
  async patch(
    bucket: string,
    key: T.Bytes,
    fields: T.Patch,
    ...last: OptionsArg<T.PatchOptions>
  ): Promise<T.Written> {
    const options = check.options(last, check.PATCH);
    return this.#write(calls.patch(calls.target(bucket, key), fields, options), options);
  }

  /**
   * Deletes the values that `context` covers. Without `context`, `ifMatch` or `ifVersion`, it reads first.
   * An empty context fails if the key has a value, except in mode lww.
   * To delete a collection, delete each of its `items` by its `sort`.
   */
  async delete(bucket: string, key: T.Bytes, ...last: OptionsArg<T.DeleteOptions>): Promise<T.Written> {
    const options = check.options(last, check.DELETE);
    const target = calls.target(bucket, key);
    if (!calls.needsRead(options)) return this.#write(calls.remove(target, options), options);
    const sendOptions = { ...options, began: now() };
    for (let round = 1; ; round++) {
      const seen = await this.#read(target, sendOptions).catch((error) => {
        throw calls.readFailure(options, error);
      });
      const call = calls.removeSeen(target, options, wire.parseGot(seen));
      try {
        return await this.#write(call, sendOptions);
      } catch (error) {
        if (!calls.needsReadAgain(call, error) || round === calls.DELETE_ROUNDS_MAX) throw error;
      }
      await sleep(backoff(round), [options.signal, this.#sender.closed]);
    }
  }

  /** Reads any number of keys. Returns the results in input order, or throws `BatchError` if any fails. */
  async getMany(
    bucket: string,
    keys: Iterable<T.Bytes | T.GetEntry>,
    ...last: OptionsArg<T.GetManyOptions>
  ): Promise<T.Got[]> {
    return many.getMany(this.#sender, bucket, keys, check.options(last, check.GET_MANY));
  }

  /**
   * Writes any number of distinct keys, not atomically. Returns the results in input order, or throws
   * `BatchError` if any write fails. So does an abort, with the code `aborted` for unsent writes.
   */
  async putMany(
    bucket: string,
    entries: Iterable<T.PutEntry | readonly [key: T.Bytes, value: T.Bytes]>,
    ...last: OptionsArg<T.PutManyOptions>
  ): Promise<T.Written[]> {
    return many.putMany(this.#sender, bucket, entries, check.options(last, check.PUT_MANY));
  }

  /** Patches any number of different keys, each as `patch` does. The results are like those of `putMany`. */
  async patchMany(
    bucket: string,
    entries: Iterable<T.PatchEntry | readonly [key: T.Bytes, fields: T.Patch]>,
    ...last: OptionsArg<T.PatchManyOptions>
  ): Promise<T.Written[]> {
    return many.patchMany(this.#sender, bucket, entries, check.options(last, check.PATCH_MANY));
  }

  /** Deletes any number of different keys, each as `delete` does. The results are like those of `putMany`. */
  async deleteMany(
    bucket: string,
    keys: Iterable<T.Bytes | T.DeleteEntry>,
    ...last: OptionsArg<T.DeleteManyOptions>
  ): Promise<T.Written[]> {
    return many.deleteMany(this.#sender, bucket, keys, check.options(last, check.DELETE_MANY));
  }

  /**
   * Reads a key, and replaces its values with the result of `merge`. `merge` receives no value if the key is
   * missing, and several, oldest first, after concurrent writes. It is called again if the key changes in
   * between. Without the options `ttl` and `contentType`, the latest expiry and the newest value's type are
   * kept. A `renew` between the read and the write is preserved. With siblings, a renewal can be lost during
   * a failure, such as a network partition.
   */
  async update(
    bucket: string,
    key: T.Bytes,
    merge: (values: Buffer[]) => T.Bytes | Promise<T.Bytes>,
    ...last: OptionsArg<T.UpdateOptions>
  ): Promise<T.Written> {
    const options = check.options(last, check.UPDATE);
    const target = calls.target(bucket, key);
    check.callback(merge, "merge");
    const prepare = ({ values }: T.Got) => merge(values);
    return this.#readModifyWrite(target, options, prepare, (value, got, sendOptions) =>
      this.#write(calls.replace(target, value, options, got), sendOptions),
    );
  }

  /**
   * Reads a document, lets `change` alter it in place, and writes the fields that differ. A missing document
   * is `{}`, and stays missing if it stays empty. `null` is a value; `delete` removes a field. A number keeps
   * its text while it has the same value at the same place.
   *
   * `change` is called again if a field that it alters has changed in between, or if the document is gone.
   * Concurrent edits of other fields survive. In a strong bucket, it is called again after any change.
   *
   * After `UnknownOutcomeError`, a second edit could apply the change twice. To make it safe to repeat in a
   * strong bucket, let `change` record an id in the document, and do nothing if that id is already there.
   */
  async edit<Shape extends object = JsonObject>(
    bucket: string,
    key: T.Bytes,
    change: (document: Partial<Shape>) => unknown,
    ...last: OptionsArg<T.EditOptions>
  ): Promise<T.Written> {
    const options = check.options(last, check.EDIT);
    const target = calls.target(bucket, key);
    check.callback(change, "change");
    const prepare = async (got: T.Got) => {
      const document = wire.documentOf<Shape>(got) ?? {};
      const parts = objectsIn(document);
      const result = await change(document);
      const edited = encode(document);
      // An arrow function may return a part by accident, as from `pop`. Anything else is meant as the result.
      const isOther = isPlain(result) && ![...parts, ...objectsIn(document)].includes(result);
      if (isOther && encode(result) !== edited) {
        throw invalid("change must alter the document in place, not return another one");
      }
      return calls.edit(target, edited, options, got);
    };
    return this.#readModifyWrite(target, options, prepare, (call, _, sendOptions) =>
      this.#write(call, sendOptions),
    );
  }

  /**
   * Sets a value's time to live, in milliseconds; throws `NotFoundError` if there is no value. It never
   * undoes a put or a delete. Modes lww and counter do not support it. With siblings, the result has the
   * renewed value in `others`, and a context that does not cover it, because you may not have read it.
   */
  async renew(
    bucket: string,
    key: T.Bytes,
    ttl: T.Ttl,
    ...last: OptionsArg<T.WriteOptions>
  ): Promise<T.Written> {
    const options = check.options(last, check.WRITE);
    check.ttl(ttl, "ttl");
    return this.#write(calls.write("renew", calls.target(bucket, key), { ...options, ttl }), options);
  }

  /** Appends to the value of a strong key. */
  async append(
    bucket: string,
    key: T.Bytes,
    value: T.Bytes,
    ...last: OptionsArg<T.ChangeOptions>
  ): Promise<T.Written> {
    const options = check.options(last, check.CHANGE);
    const call = calls.write("append", calls.target(bucket, key), options);
    return this.#write({ ...call, body: check.value(value, "a value") }, options);
  }

  /** Adds to a counter, or to a strong key, and returns the sum. A counter's sum is one replica's view. */
  async increment(
    bucket: string,
    key: T.Bytes,
    ...rest: [by?: number | bigint, options?: T.ChangeOptions]
  ): Promise<bigint> {
    const [given, ...last] = rest;
    const by = rest.length === 0 ? 1 : check.addend(given, "by");
    const options = check.options(last, check.CHANGE);
    const call = calls.write("increment", calls.target(bucket, key), { ...options, by });
    return BigInt((await this.#sender.send<wire.WrittenJson>(call, options)).json.value!);
  }

  /** Reads a counter, or a number in a strong key. A missing one is 0. */
  async counter(bucket: string, key: T.Bytes, ...last: OptionsArg<T.GetOptions>): Promise<bigint> {
    const text = (await this.get(bucket, key, ...last)).values.join(" ") || "0";
    if (!/^[+-]?\d+$/.test(text)) throw invalid("the key does not hold a single integer; read it with get");
    return BigInt(text);
  }

  /** Adds a member to a set, which is a key in a sorted bucket. Members are the sort keys of `items`. */
  async add(
    bucket: string,
    key: T.Bytes,
    member: T.Bytes,
    ...last: OptionsArg<T.AddOptions>
  ): Promise<T.Written> {
    const options = check.options(last, check.ADD);
    const sort = check.sort(member, "a member");
    return this.#write(calls.write("add", calls.target(bucket, key), { ...options, sort }), options);
  }

  /** Removes a member from a set. A concurrent `add` wins. */
  async remove(
    bucket: string,
    key: T.Bytes,
    member: T.Bytes,
    ...last: OptionsArg<T.RemoveOptions>
  ): Promise<T.Written> {
    const options = check.options(last, check.REMOVE);
    return this.delete(bucket, key, { ...options, sort: check.sort(member, "a member") });
  }

  /** Lists the items of a collection, in the order of their sort keys. */
  items(bucket: string, key: T.Bytes, ...last: OptionsArg<T.RangeOptions>): Listing<T.Item> {
    const options = check.options(last, check.RANGE);
    return this.#items(calls.target(bucket, key), options, (call) => call);
  }

  /** Finds keys in an index, in the order of their terms. `{ from: "" }` finds the whole index. */
  find(bucket: string, index: string, ...last: [options: T.FindOptions]): Listing<T.Item> {
    const options = check.options(last, check.FIND);
    const { eq, prefix, from, to, skipped } = options;
    // Require exactly one selector, so that a forgotten term cannot return the whole index.
    if ([eq !== undefined, (prefix ?? from ?? to) !== undefined, skipped].filter(Boolean).length !== 1) {
      throw invalid("find takes either a term, as in { eq: term }, or a range, or skipped");
    }
    const call = calls.range(pathOf("/index", bucket, index), options);
    return new Listing(this.#sender, call, options, wire.parseItem);
  }

  /** Lists the keys of a bucket, in no particular order. */
  keys(bucket: string, ...last: OptionsArg<T.ListOptions>): Listing<T.Name> {
    const options = check.options(last, check.LIST);
    return new Listing(this.#sender, calls.range(pathOf("/kv", bucket), options), options, wire.parseName);
  }

  /** Waits until a key differs from the context `unless`. `signal: AbortSignal.timeout(ms)` sets a limit. */
  async wait(bucket: string, key: T.Bytes, ...last: OptionsArg<T.WaitOptions>): Promise<T.Got> {
    const options = check.options(last, check.WAIT);
    const read = calls.read(calls.target(bucket, key), options);
    const call = calls.longPoll(read, options.unless && `"${options.unless}"`);
    for (;;) {
      const { json } = await this.#sender.send<wire.KeyJson | undefined>(call, options);
      if (json) return wire.parseGot(json);
    }
  }

  /**
   * Waits until a page of items differs from the one whose `tag` is `unless`; without it, for any item.
   * If the node times out while skipping deleted items, the page is short and has a cursor.
   */
  async waitItems(
    bucket: string,
    key: T.Bytes,
    ...last: OptionsArg<T.WaitItemsOptions>
  ): Promise<Page<T.Item>> {
    const options = check.options(last, check.WAIT_ITEMS);
    const longPoll = (call: Call) => calls.longPoll(call, options.unless);
    return this.#items(calls.target(bucket, key), options, longPoll).page();
  }

  /**
   * Follows a bucket indefinitely: first a snapshot, then its changes. If changes may be missing, it starts a
   * new snapshot. Throws if no node serves it within the timeout; resume from the saved cursor.
   */
  async *feed(bucket: string, ...last: OptionsArg<T.FeedOptions>): AsyncGenerator<T.FeedPage, void> {
    const options = check.options(last, check.FEED);
    const { part, limit, untilCurrent } = options;
    const path = pathOf("/feed", bucket);
    let { cursor, fromNow } = options;
    // The first request does not long-poll, so a consumer learns immediately whether it is current.
    for (let wait = 0; ; wait = untilCurrent ? 0 : LONG_POLL_MS) {
      const from = !cursor && fromNow ? "now" : undefined;
      const query = { cursor, from, part, limit, wait: wire.duration(wait) };
      let response;
      try {
        const call: Call = { method: "GET", path, query, expect: "changes", waitMs: LONG_POLL_MS };
        response = await this.#sender.send<wire.FeedJson>({ ...call, isPage: true }, options);
      } catch (error) {
        if (!(error instanceof QuorateError && error.code === "resync")) throw error;
        cursor = undefined;
        fromNow = false;
        await sleep(backoff(5), [options.signal, this.#sender.closed]);
        continue;
      }
      if (response.json.stalled) this.#sender.nodes.avoid(response.node);
      const { changes, snapshot_ends: snapshotEnds, current, silent } = response.json;
      const snapshotBegins = !cursor && !fromNow;
      cursor = response.json.cursor;
      yield { snapshotBegins, changes: changes.map(wire.parseItem), snapshotEnds, cursor, current, silent };
      if (untilCurrent && current) return;
    }
  }

  /** Acquires a lock on a key of a strong bucket, waiting until it is free. `signal` aborts only the wait. */
  async lock(bucket: string, key: T.Bytes, ...last: OptionsArg<T.LockOptions>): Promise<Lock> {
    const options = check.options(last, check.LOCK);
    const track = (work: Promise<unknown>) => {
      const forget = () => this.#lockTasks.delete(work);
      this.#lockTasks.add(work);
      work.then(forget, forget);
    };
    return new Lease(this.#sender, calls.target(bucket, key), options, track).acquire();
  }

  /** Runs `work` with a lock. Fails with `LockLostError` if the lock was lost meanwhile. */
  async withLock<Result>(
    bucket: string,
    key: T.Bytes,
    work: (lock: Lock) => Result | Promise<Result>,
    ...last: OptionsArg<T.LockOptions>
  ): Promise<Result> {
    check.callback(work, "work");
    const lock = await this.lock(bucket, key, ...last);
    let result: Result;
    try {
      result = await work(lock);
    } catch (error) {
      await lock.release().catch(() => {}); // The error from `work` takes precedence.
      throw error;
    }
    await lock.release();
    return result;
  }

  /** Lists the buckets. */
  async buckets(...last: OptionsArg<T.CallOptions>): Promise<T.Bucket[]> {
    const options = check.options(last, check.CALL);
    const call: Call = { method: "GET", path: "/v1/buckets", expect: "buckets" };
    return (await this.#sender.send<{ buckets: object[] }>(call, options)).json.buckets.map(wire.parseBucket);
  }

  /** Returns the settings of a bucket. */
  async getBucket(bucket: string, ...last: OptionsArg<T.CallOptions>): Promise<T.Bucket> {
    const options = check.options(last, check.CALL);
    const call: Call = { method: "GET", path: pathOf("/v1/buckets", bucket), expect: "name" };
    return wire.parseBucket((await this.#sender.send<object>(call, options)).json);
  }

  /** Creates a bucket, or changes the given settings. Changing buckets and indexes needs the role `admin`. */
  async putBucket(
    bucket: string,
    settings: T.BucketSettings = {},
    ...last: OptionsArg<T.CallOptions>
  ): Promise<T.Bucket> {
    const options = check.options(last, check.CALL);
    const json = wire.settingsJson(check.fields(settings, check.BUCKET, "the settings"));
    const call = adminCall("PUT", pathOf("/v1/buckets", bucket), json);
    return wire.parseBucket((await this.#sender.send<object>(call, options)).json);
  }

  /** Drops a bucket with all its data. */
  async dropBucket(bucket: string, ...last: OptionsArg<T.CallOptions>): Promise<void> {
    const options = check.options(last, check.CALL);
    await this.#sender.send(adminCall("DELETE", pathOf("/v1/buckets", bucket)), options);
  }

  /** Indexes a field of JSON values, such as `/email`. `find` waits for the index, up to its timeout. */
  async putIndex(
    bucket: string,
    index: string,
    on: T.IndexSettings,
    ...last: OptionsArg<T.CallOptions>
  ): Promise<void> {
    const options = check.options(last, check.CALL);
    check.pointer(check.fields(on, check.INDEX, "the index").pointer, "pointer");
    const path = pathOf("/v1/buckets", bucket, "indexes", index);
    await this.#sender.send(adminCall("PUT", path, JSON.stringify(on)), options);
  }

  /** Drops an index. */
  async dropIndex(bucket: string, index: string, ...last: OptionsArg<T.CallOptions>): Promise<void> {
    const options = check.options(last, check.CALL);
    await this.#sender.send(adminCall("DELETE", pathOf("/v1/buckets", bucket, "indexes", index)), options);
  }

  async #read(target: calls.BucketKey, sendOptions: T.GetOptions & SendOptions): Promise<wire.KeyJson> {
    return (await this.#sender.send<wire.KeyJson>(calls.read(target, sendOptions), sendOptions)).json;
  }

  async #write(call: Call, sendOptions: SendOptions): Promise<T.Written> {
    return wire.parseWritten((await this.#sender.send<wire.WrittenJson>(call, sendOptions)).json);
  }

  /** Read-modify-write, retried on conflicts. `prepare` runs the caller's code, outside the timeout. */
  async #readModifyWrite<Prepared>(
    target: calls.BucketKey,
    options: T.GetOptions,
    prepare: (got: T.Got) => Prepared | Promise<Prepared>,
    write: (prepared: Prepared, got: T.Got, sendOptions: SendOptions) => Promise<T.Written>,
  ): Promise<T.Written> {
    const sendOptions = { ...options, began: now() };
    let left = this.#sender.timeout(options);
    for (let round = 0; ; round++) {
      const got = wire.parseGot(await this.#read(target, sendOptions));
      const read = now();
      const prepared = await prepare(got);
      sendOptions.began += now() - read;
      try {
        return await write(prepared, got, sendOptions);
      } catch (error) {
        const pause = backoff(round);
        left -= now() - read + pause;
        const isConflict = error instanceof ConflictError && error.code === "conflict";
        if (!isConflict || left < this.#sender.timeout(options) / 4) throw error;
        await sleep(pause, [options.signal, this.#sender.closed]);
      }
    }
  }

  #items({ bucket, key }: calls.BucketKey, options: T.RangeOptions, adapt: (call: Call) => Call) {
    const call = adapt(calls.range(pathOf("/items", bucket), { ...options, key }));
    const convert = (json: wire.KeyJson) => ({ ...wire.parseItem(json), key: bytes(key) });
    return new Listing(this.#sender, call, options, convert);
  }
}

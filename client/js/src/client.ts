// The operations. Each one checks its arguments and builds a request; `sender.ts` delivers it.

import { bytes } from "./bytes.js";
import * as calls from "./calls.js";
import { manage, pathOf, WAIT } from "./calls.js";
import * as check from "./check.js";
import type { Last } from "./check.js";
import { ConflictError, invalid, QuorateError, UnavailableError } from "./errors.js";
import { contains, decodeSpelled, diff, encode, isPlain, type JsonObject, respell, setsNull } from "./json.js";
import { Listing, type Page } from "./listing.js";
import { Lease, type Lock } from "./lock.js";
import * as many from "./many.js";
import type { Call } from "./operation.js";
import { backoff } from "./retry.js";
import { type How, Sender } from "./sender.js";
import { now, sleep } from "./time.js";
import type * as T from "./types.js";
import * as wire from "./wire.js";

/**
 * A client of one cluster. Make one in each thread, and share it. An idle one lets the process exit.
 *
 * Each call tries other nodes until its timeout, and a write is applied once however often it is sent.
 * A call fails with a `QuorateError`. Only after an `UnknownOutcomeError` may a write have been applied.
 */
export class Client {
  readonly #sender: Sender;
  /** Acquisitions and releases in progress. */
  readonly #lockWork = new Set<Promise<unknown>>();

  /** Takes the HTTP addresses of some nodes. It connects at the first call. */
  constructor(nodes: string | readonly string[], ...last: [options: T.ClientOptions]) {
    const addresses = typeof nodes === "string" ? [nodes] : [...check.list(nodes, "the addresses")];
    const options = check.options(last, check.CLIENT);
    check.token(options.token, "token");
    this.#sender = new Sender(addresses, options);
  }

  /** Aborts all calls and the signals of held locks, gives those locks back, and closes the connections. */
  async close(): Promise<void> {
    this.#sender.stop();
    await Promise.allSettled(this.#lockWork);
    await this.#sender.nodes.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** Reads a key. A missing key has no values. */
  async get(bucket: string, key: T.Bytes, ...last: Last<T.GetOptions>): Promise<T.Got> {
    const options = check.options(last, check.GET);
    return wire.gotOf(await this.#read(calls.target(bucket, key), options));
  }

  /** Writes a value. In a bucket with siblings, it replaces only what the option `context` has seen. */
  async put(bucket: string, key: T.Bytes, value: T.Bytes, ...last: Last<T.PutOptions>): Promise<T.Written> {
    const options = check.options(last, check.PUT);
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
    ...last: Last<T.PatchOptions>
  ): Promise<T.Written> {
    const options = check.options(last, check.PATCH);
    return this.#write(calls.patch(calls.target(bucket, key), fields, options), options);
  }

  /** Deletes what the option `context` has seen. Without a context or condition, it reads the key first. */
  async delete(bucket: string, key: T.Bytes, ...last: Last<T.DeleteOptions>): Promise<T.Written> {
    const options = check.options(last, check.DELETE);
    const target = calls.target(bucket, key);
    if (!calls.needsRead(options)) return this.#write(calls.remove(target, options), options);
    const how = { ...options, began: now() };
    return this.#write(calls.removeSeen(target, options, await this.#read(target, how)), how);
  }

  /** Reads any number of keys. Returns for each, in their order, what `get` would return or throw. */
  async getMany(
    bucket: string,
    keys: Iterable<T.Bytes | T.GetEntry>,
    ...last: Last<T.GetManyOptions>
  ): Promise<(T.Got | QuorateError)[]> {
    return many.getMany(this.#sender, bucket, keys, check.options(last, check.GET_MANY));
  }

  /**
   * Writes any number of different keys, not atomically. Returns for each, in their order, what `put` would
   * return or throw. It does so after an abort too, where unsent writes have the code `aborted`.
   */
  async putMany(
    bucket: string,
    entries: Iterable<T.PutEntry | readonly [key: T.Bytes, value: T.Bytes]>,
    ...last: Last<T.PutManyOptions>
  ): Promise<(T.Written | QuorateError)[]> {
    return many.putMany(this.#sender, bucket, entries, check.options(last, check.PUT_MANY));
  }

  /** Patches any number of different keys, each as `patch` does. The results are like those of `putMany`. */
  async patchMany(
    bucket: string,
    entries: Iterable<T.PatchEntry | readonly [key: T.Bytes, fields: T.Patch]>,
    ...last: Last<T.PatchManyOptions>
  ): Promise<(T.Written | QuorateError)[]> {
    return many.patchMany(this.#sender, bucket, entries, check.options(last, check.PATCH_MANY));
  }

  /** Deletes any number of different keys, each as `delete` does. The results are like those of `putMany`. */
  async deleteMany(
    bucket: string,
    keys: Iterable<T.Bytes | T.DeleteEntry>,
    ...last: Last<T.DeleteManyOptions>
  ): Promise<(T.Written | QuorateError)[]> {
    return many.deleteMany(this.#sender, bucket, keys, check.options(last, check.DELETE_MANY));
  }

  /**
   * Reads a key, and replaces its values by what `merge` makes of them. `merge` gets no value if the key
   * is missing, and several after concurrent writes. It is called again if another writer was faster.
   * Without the options `ttl` and `contentType`, it keeps the latest expiry, and the newest value's type.
   * A `renew` between the read and the write is preserved. With siblings, one that is still in progress, or
   * across a partition, can be lost.
   */
  async update(
    bucket: string,
    key: T.Bytes,
    merge: (values: Buffer[]) => T.Bytes | Promise<T.Bytes>,
    ...last: Last<T.UpdateOptions>
  ): Promise<T.Written> {
    const options = check.options(last, check.UPDATE);
    const target = calls.target(bucket, key);
    check.callback(merge, "merge");
    const prepare = ({ values }: T.Got) => merge(values);
    return this.#readAndWrite(target, options, prepare, async (value, got, how) => {
      const { siblings, context, version } = got;
      const put = (conditions: T.Conditions) =>
        calls.replace(target, value, { ...options, ...conditions }, siblings);
      try {
        return await this.#write(put({ ifMatch: context }), how);
      } catch (error) {
        const isUnavailable = error instanceof UnavailableError && error.code === "unavailable";
        if (!isUnavailable || version !== undefined) throw error;
        // Too few replicas can check the condition. Here it only makes siblings rarer, so do without.
        return this.#write(put({ context }), { ...how, began: now() });
      }
    });
  }

  /**
   * Reads a document, lets `change` alter it in place, and writes the fields that differ. A missing document
   * is `{}`. `null` is a value; `delete` removes a field. A number keeps its text while it has the same value
   * at the same place. Concurrent edits of other fields survive. In a strong bucket, the edit is atomic:
   * `change` is called again if another writer was faster.
   */
  async edit<Shape extends object = JsonObject>(
    bucket: string,
    key: T.Bytes,
    change: (document: Partial<Shape>) => unknown,
    ...last: Last<T.EditOptions>
  ): Promise<T.Written> {
    const options = check.options(last, check.EDIT);
    const target = calls.target(bucket, key);
    check.callback(change, "change");
    const prepare = async (got: T.Got) => {
      const document = wire.documentOf<Shape>(got) ?? {};
      const result = await change(document);
      const stored = decodeSpelled(String(got.values[0] ?? "{}")) as object;
      const edited = respell(document, stored) as object;
      const fields = diff(stored, edited);
      if (Object.keys(fields).length === 0 && isPlain(result) && !contains(document, result)) {
        throw invalid("change must alter the document in place, not return another one");
      }
      const seen = { ...options, context: got.context };
      const patch = { ...calls.patch(target, fields, seen), unrepeatable: true };
      if (!setsNull(fields, edited)) return patch;
      // Only a put can store a null.
      const contentType = got.siblings[0]?.contentType ?? "application/json";
      // A document keeps its expiry by itself.
      const old = got.siblings.filter((sibling) => !sibling.isDocument);
      return calls.replace(target, encode(edited), { ...seen, contentType }, old);
    };
    return this.#readAndWrite(target, options, prepare, (call, _, how) => this.#write(call, how));
  }

  /**
   * Gives a value a new time to live; `NotFoundError` if there is none. It never undoes a put or a delete.
   * Modes lww and counter have no renewals. With siblings, the answer has the renewed value in
   * `others`, and an empty context, because you may not have read it.
   */
  async renew(bucket: string, key: T.Bytes, ttl: number, ...last: Last<T.WriteOptions>): Promise<T.Written> {
    const options = check.options(last, check.WRITE);
    check.duration(ttl, "ttl");
    return this.#write(calls.write("renew", calls.target(bucket, key), { ...options, ttl }), options);
  }

  /** Appends to the value of a strong key. */
  async append(
    bucket: string,
    key: T.Bytes,
    value: T.Bytes,
    ...last: Last<T.ChangeOptions>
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
    const { text } = await this.#sender.send(call, options);
    // `JSON.parse` rounds numbers above 2^53. All other fields of this name hold strings.
    return BigInt(/"value":\s*(-?\d+)/.exec(text)?.[1] as string);
  }

  /** Reads a counter, or a number in a strong key. A missing one is 0. */
  async counter(bucket: string, key: T.Bytes, ...last: Last<T.GetOptions>): Promise<bigint> {
    const text = (await this.get(bucket, key, ...last)).values.join(" ") || "0";
    if (!/^-?\d+$/.test(text)) throw invalid("the key does not hold a single integer; read it with get");
    return BigInt(text);
  }

  /** Adds a member to a set, which is a key in a sorted bucket. Members are the sort keys of `items`. */
  async add(bucket: string, key: T.Bytes, member: T.Bytes, ...last: Last<T.AddOptions>): Promise<T.Written> {
    const options = check.options(last, check.ADD);
    const sort = check.sort(member, "a member");
    return this.#write(calls.write("add", calls.target(bucket, key), { ...options, sort }), options);
  }

  /** Removes a member from a set. A concurrent `add` wins. */
  async remove(
    bucket: string,
    key: T.Bytes,
    member: T.Bytes,
    ...last: Last<T.RemoveOptions>
  ): Promise<T.Written> {
    const options = check.options(last, check.REMOVE);
    return this.delete(bucket, key, { ...options, sort: check.sort(member, "a member") });
  }

  /** Lists the items of a collection, in the order of their sort keys. */
  items(bucket: string, key: T.Bytes, ...last: Last<T.RangeOptions>): Listing<T.Item> {
    const options = check.options(last, check.RANGE);
    return this.#items(calls.target(bucket, key), options, (call) => call);
  }

  /** Finds keys in an index, in the order of their terms. `{ from: "" }` finds the whole index. */
  find(bucket: string, index: string, ...last: [options: T.FindOptions]): Listing<T.Item> {
    const options = check.options(last, check.FIND);
    const { eq, prefix, from, to, skipped } = options;
    // A lookup of a missing input must not find everything.
    if ([eq !== undefined, (prefix ?? from ?? to) !== undefined, skipped].filter(Boolean).length !== 1) {
      throw invalid("find takes either a term, as in { eq: term }, or a range, or skipped");
    }
    const call = calls.range(pathOf("/index", bucket, index), options);
    return new Listing(this.#sender, call, options, wire.itemOf);
  }

  /** Lists the keys of a bucket, in no useful order. */
  keys(bucket: string, ...last: Last<T.ListOptions>): Listing<T.Name> {
    const options = check.options(last, check.LIST);
    return new Listing(this.#sender, calls.range(pathOf("/kv", bucket), options), options, wire.nameOf);
  }

  /** Waits until a key differs from the option `unless`. To limit that, pass `AbortSignal.timeout(ms)`. */
  async wait(bucket: string, key: T.Bytes, ...last: Last<T.WaitOptions>): Promise<T.Got> {
    const options = check.options(last, check.WAIT);
    const read = calls.read(calls.target(bucket, key), options);
    const call = calls.waiting(read, options.unless && `"${options.unless}"`);
    for (;;) {
      const { json } = await this.#sender.send<wire.KeyJson | undefined>(call, options);
      if (json) return wire.gotOf(json);
    }
  }

  /**
   * Waits until a page of items differs from the one whose `tag` is `unless`; without it, for any item.
   * If the node cannot pass all deleted items within the timeout, the page is short and has a cursor.
   */
  async waitItems(bucket: string, key: T.Bytes, ...last: Last<T.WaitItemsOptions>): Promise<Page<T.Item>> {
    const options = check.options(last, check.WAIT_ITEMS);
    const waiting = (call: Call) => calls.waiting(call, options.unless);
    return this.#items(calls.target(bucket, key), options, waiting).page();
  }

  /**
   * Follows a bucket for ever: first a snapshot, then its changes. If changes may be missing, it begins a
   * new snapshot. If no node serves it for the timeout, it throws; go on from the saved cursor.
   */
  async *feed(bucket: string, ...last: Last<T.FeedOptions>): AsyncGenerator<T.FeedPage, void> {
    const options = check.options(last, check.FEED);
    const { part, limit, untilCurrent } = options;
    const path = pathOf("/feed", bucket);
    let { cursor, fromNow } = options;
    // The first page does not wait, so that a consumer learns at once that it is current.
    for (let wait = 0; ; wait = untilCurrent ? 0 : WAIT) {
      const from = !cursor && fromNow ? "now" : undefined;
      const query = { cursor, from, part, limit, wait: wire.duration(wait) };
      let answer;
      try {
        const call: Call = { method: "GET", path, query, expect: "changes", waits: WAIT };
        answer = await this.#sender.send<wire.FeedJson>(call, options);
      } catch (error) {
        if (!(error instanceof QuorateError && error.code === "resync")) throw error;
        cursor = undefined;
        fromNow = false;
        await sleep(backoff(5), [options.signal, this.#sender.closed]);
        continue;
      }
      if (answer.json.stalled) this.#sender.nodes.avoid(answer.node);
      const { changes, snapshot_ends: snapshotEnds, current, silent } = answer.json;
      const snapshotBegins = !cursor && !fromNow;
      cursor = answer.json.cursor;
      yield { snapshotBegins, changes: changes.map(wire.itemOf), snapshotEnds, cursor, current, silent };
      if (untilCurrent && current) return;
    }
  }

  /** Waits until a key of a strong bucket is free, and takes it. The option `signal` ends only the wait. */
  async lock(bucket: string, key: T.Bytes, ...last: Last<T.LockOptions>): Promise<Lock> {
    const options = check.options(last, check.LOCK);
    const track = (work: Promise<unknown>) => {
      const forget = () => this.#lockWork.delete(work);
      this.#lockWork.add(work);
      work.then(forget, forget);
    };
    return new Lease(this.#sender, calls.target(bucket, key), options, track).acquire();
  }

  /** Runs `work` with a lock. Fails with `LockLostError` if the lock was lost meanwhile. */
  async withLock<Result>(
    bucket: string,
    key: T.Bytes,
    work: (lock: Lock) => Result | Promise<Result>,
    ...last: Last<T.LockOptions>
  ): Promise<Result> {
    check.callback(work, "work");
    const lock = await this.lock(bucket, key, ...last);
    let result: Result;
    try {
      result = await work(lock);
    } catch (error) {
      await lock.release().catch(() => {}); // The error of the work matters more.
      throw error;
    }
    await lock.release();
    return result;
  }

  /** Lists the buckets. */
  async buckets(...last: Last<T.CallOptions>): Promise<T.Bucket[]> {
    const options = check.options(last, check.CALL);
    const call: Call = { method: "GET", path: "/v1/buckets", expect: "buckets" };
    return (await this.#sender.send<{ buckets: object[] }>(call, options)).json.buckets.map(wire.bucketOf);
  }

  /** Returns the settings of a bucket. */
  async getBucket(bucket: string, ...last: Last<T.CallOptions>): Promise<T.Bucket> {
    const options = check.options(last, check.CALL);
    const call: Call = { method: "GET", path: pathOf("/v1/buckets", bucket), expect: "name" };
    return wire.bucketOf((await this.#sender.send<object>(call, options)).json);
  }

  /** Creates a bucket, or changes the given settings. This and the next three need the role `admin`. */
  async putBucket(
    bucket: string,
    settings: T.BucketSettings = {},
    ...last: Last<T.CallOptions>
  ): Promise<T.Bucket> {
    const options = check.options(last, check.CALL);
    const json = wire.settingsJson(check.fields(settings, check.BUCKET, "the settings"));
    const call = manage("PUT", pathOf("/v1/buckets", bucket), json);
    return wire.bucketOf((await this.#sender.send<object>(call, options)).json);
  }

  /** Drops a bucket with all its data. */
  async dropBucket(bucket: string, ...last: Last<T.CallOptions>): Promise<void> {
    const options = check.options(last, check.CALL);
    await this.#sender.send(manage("DELETE", pathOf("/v1/buckets", bucket)), options);
  }

  /** Indexes a field of JSON values, such as `/email`. `find` waits for the index, up to its timeout. */
  async putIndex(
    bucket: string,
    index: string,
    on: T.IndexSettings,
    ...last: Last<T.CallOptions>
  ): Promise<void> {
    const options = check.options(last, check.CALL);
    check.pointer(check.fields(on, check.INDEX, "the index").pointer, "pointer");
    const path = pathOf("/v1/buckets", bucket, "indexes", index);
    await this.#sender.send(manage("PUT", path, JSON.stringify(on)), options);
  }

  /** Drops an index. */
  async dropIndex(bucket: string, index: string, ...last: Last<T.CallOptions>): Promise<void> {
    const options = check.options(last, check.CALL);
    await this.#sender.send(manage("DELETE", pathOf("/v1/buckets", bucket, "indexes", index)), options);
  }

  async #read(target: calls.Target, how: T.GetOptions & How): Promise<wire.KeyJson> {
    return (await this.#sender.send<wire.KeyJson>(calls.read(target, how), how)).json;
  }

  async #write(call: Call, how: How): Promise<T.Written> {
    return wire.writtenOf((await this.#sender.send<wire.WrittenJson>(call, how)).json);
  }

  /** Begins again while other writers are faster. `prepare` runs the caller's code, outside the timeout. */
  async #readAndWrite<Prepared>(
    target: calls.Target,
    options: T.GetOptions,
    prepare: (got: T.Got) => Prepared | Promise<Prepared>,
    write: (prepared: Prepared, got: T.Got, how: How) => Promise<T.Written>,
  ): Promise<T.Written> {
    const how = { ...options, began: now() };
    let left = this.#sender.timeout(options);
    for (let round = 0; ; round++) {
      const got = wire.gotOf(await this.#read(target, how));
      const read = now();
      const prepared = await prepare(got);
      how.began += now() - read;
      try {
        return await write(prepared, got, how);
      } catch (error) {
        const pause = backoff(round);
        left -= now() - read + pause;
        const isOvertaken = error instanceof ConflictError && error.code === "conflict";
        if (!isOvertaken || left < this.#sender.timeout(options) / 4) throw error;
        await sleep(pause, [options.signal, this.#sender.closed]);
      }
    }
  }

  #items({ bucket, key }: calls.Target, options: T.RangeOptions, adapt: (call: Call) => Call) {
    const call = adapt(calls.range(pathOf("/items", bucket), { ...options, key }));
    const convert = (json: wire.KeyJson) => ({ ...wire.itemOf(json), key: bytes(key) });
    return new Listing(this.#sender, call, options, convert);
  }
}

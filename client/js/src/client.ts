// The operations. Each one builds a request; `nodes.ts` decides where it goes, and how often.

import { ConflictError, QuorateError, UnavailableError } from "./errors.js";
import { Listing, type Page } from "./listing.js";
import { acquire, type Lock } from "./lock.js";
import { type Answer, backoff, type Call, Nodes, sleep } from "./nodes.js";
import type * as T from "./types.js";
import * as wire from "./wire.js";
import { bytes, duration, invalid, pathOf } from "./wire.js";

/** How long one request waits for a change. It also limits how long a silent node goes unnoticed. */
const WAIT = 5_000;
const VALUE_BYTES_MAX = 4 << 20;

/**
 * A client of one cluster. Make one, and share it; it needs no closing.
 *
 * Each call tries other nodes until its timeout, and a write is applied once however often it is sent.
 * A call fails with a `QuorateError`. Only after an `UnknownOutcomeError` may a write have been applied.
 */
export class Client {
  readonly #nodes: Nodes;

  /** Takes the HTTP addresses of some nodes. It connects at the first call. */
  constructor(nodes: string | readonly string[], options: T.ClientOptions) {
    this.#nodes = new Nodes(typeof nodes === "string" ? [nodes] : nodes, options);
  }

  /** Reads a key. A missing key has no values. */
  async get(bucket: string, key: T.Bytes, options: T.GetOptions = {}): Promise<T.Got> {
    return wire.gotOf((await this.#nodes.send<wire.KeyJson>(read(bucket, key, options), options)).json);
  }

  /** Writes a value. In a bucket with siblings, it replaces only what the option `context` has seen. */
  async put(bucket: string, key: T.Bytes, value: T.Bytes, options: T.PutOptions = {}): Promise<T.Written> {
    return this.#write(write("PUT", bucket, key, options, value), options);
  }

  /** Deletes what the option `context` has seen. Without a context or condition, it reads the key first. */
  async delete(bucket: string, key: T.Bytes, options: T.DeleteOptions = {}): Promise<T.Written> {
    let { context } = options;
    let unrepeatable = false;
    if ((context ?? options.ifMatch ?? options.ifVersion) === undefined) {
      // The client reads, not the node: a retry that read again could delete a newer value.
      const got = await this.get(bucket, key, options);
      // A strong key is deleted whatever it holds; a context would be a condition there.
      if (got.version === undefined) [context, unrepeatable] = [got.context, true];
      if (unrepeatable && options.opId !== undefined) {
        throw invalid("a delete with an opId needs the context of its first attempt");
      }
    }
    const call = write("DELETE", bucket, key, { ...options, context });
    // Even an empty context is sent, so that the node does not read again.
    const headers = { ...call.headers, "x-quorate-context": context ?? "" };
    return this.#write({ ...call, headers, unrepeatable }, options);
  }

  /**
   * Reads a key, and replaces its values by what `merge` makes of them. `merge` gets no value if the key
   * is missing, and several after concurrent writes. It is called again if another writer was faster.
   * Like a put, it writes a new value: that has the given `ttl` and `contentType`, not those of the old ones.
   */
  async update(
    bucket: string,
    key: T.Bytes,
    merge: (values: Buffer[]) => T.Bytes | Promise<T.Bytes>,
    options: T.UpdateOptions = {},
  ): Promise<T.Written> {
    const deadline = performance.now() + this.#nodes.timeout(options);
    for (let round = 0; ; round++) {
      const { values, context, version } = await this.get(bucket, key, options);
      const value = await merge(values);
      const put = (conditions: T.Conditions) => {
        const call = write("PUT", bucket, key, { ...options, ...conditions }, value);
        return this.#write({ ...call, unrepeatable: true }, options);
      };
      // Both errors that lead to another write are certain: this one was not applied.
      try {
        return await put({ ifMatch: context });
      } catch (error) {
        if (error instanceof UnavailableError && error.code === "unavailable" && version === undefined) {
          // Too few replicas can check the condition. Here it only makes siblings rarer, so do without.
          return put({ context });
        }
        const isOvertaken = error instanceof ConflictError && error.code === "conflict";
        if (!isOvertaken || performance.now() > deadline) throw error;
        await sleep(backoff(round), options.signal);
      }
    }
  }

  /**
   * Gives a value a new time to live; `NotFoundError` if there is none. It never undoes a put or a delete.
   * The bucket must be strong, or keep siblings. With siblings, the answer has the renewed value in
   * `others`, and an empty context, because you may not have read it.
   */
  async renew(bucket: string, key: T.Bytes, ttl: number, options: T.WriteOptions = {}): Promise<T.Written> {
    return this.#write(operation("renew", bucket, key, { ...options, ttl }), options);
  }

  /** Appends to the value of a strong key. */
  async append(
    bucket: string,
    key: T.Bytes,
    value: T.Bytes,
    options: T.WriteOptions & T.Expiry = {},
  ): Promise<T.Written> {
    return this.#write(operation("append", bucket, key, options, value), options);
  }

  /** Adds to a counter, or to a strong key, and returns the sum. A counter's sum is one replica's view. */
  async increment(
    bucket: string,
    key: T.Bytes,
    by: number | bigint = 1,
    options: T.WriteOptions & T.Expiry = {},
  ): Promise<bigint> {
    if (typeof by !== "bigint" && !Number.isSafeInteger(by)) {
      throw invalid(`cannot add ${by} exactly; pass a whole number below 2^53, or a bigint`);
    }
    const call = operation("increment", bucket, key, options);
    const { text } = await this.#nodes.send(
      { ...call, query: { ...call.query, by }, expect: "value" },
      options,
    );
    // `JSON.parse` rounds numbers above 2^53. All other fields of this name hold strings.
    return BigInt(/"value":\s*(-?\d+)/.exec(text)?.[1] as string);
  }

  /** Reads a counter, or a number in a strong key. A missing one is 0. */
  async counter(bucket: string, key: T.Bytes, options: T.GetOptions = {}): Promise<bigint> {
    const text = (await this.get(bucket, key, options)).values.join(" ") || "0";
    if (!/^-?\d+$/.test(text)) throw invalid("the key does not hold one whole number; read it with get");
    return BigInt(text);
  }

  /** Adds a member to a set, which is a key in a sorted bucket. Members are the sort keys of `items`. */
  async add(
    bucket: string,
    key: T.Bytes,
    member: T.Bytes,
    options: Omit<T.WriteOptions, "sort"> & T.Expiry = {},
  ): Promise<T.Written> {
    return this.#write(operation("add", bucket, key, { ...options, sort: bytes(member) }), options);
  }

  /** Removes a member from a set. A concurrent `add` wins. */
  async remove(
    bucket: string,
    key: T.Bytes,
    member: T.Bytes,
    options: Omit<T.DeleteOptions, "sort"> = {},
  ): Promise<T.Written> {
    return this.delete(bucket, key, { ...options, sort: bytes(member) });
  }

  /** Lists the items of a collection, in the order of their sort keys. */
  items(bucket: string, key: T.Bytes, options: T.RangeOptions = {}): Listing<T.Item> {
    return this.#items(bucket, key, options, {});
  }

  /** Finds keys in an index, in the order of their terms. */
  find(bucket: string, index: string, options: T.FindOptions): Listing<T.Item> {
    // A lookup of a missing input must not find everything.
    if (typeof options !== "object" || ("eq" in options && (options.eq ?? null) === null)) {
      throw invalid("find takes a term, as in { eq: term }, or a range");
    }
    return new Listing(this.#nodes, range(pathOf("/index", bucket, index), options), options, wire.itemOf);
  }

  /** Lists the keys of a bucket, in no useful order. */
  keys(bucket: string, options: T.ListOptions = {}): Listing<T.Name> {
    const call = range(pathOf("/kv", bucket), { prefix: options.prefix });
    return new Listing(this.#nodes, call, options, wire.nameOf);
  }

  /** Waits until a key differs from the option `unless`. To limit that, pass `AbortSignal.timeout(ms)`. */
  async wait(bucket: string, key: T.Bytes, options: T.WaitOptions = {}): Promise<T.Got> {
    const call = waiting(read(bucket, key, options), options.unless && `"${options.unless}"`);
    for (;;) {
      const { json } = await this.#nodes.send<wire.KeyJson | undefined>(call, options);
      if (json) return wire.gotOf(json);
    }
  }

  /**
   * Waits until a page of items differs from the one whose `tag` is `unless`; without it, for any item.
   * If the node cannot pass all deleted items within the timeout, the page is short and has a cursor.
   */
  async waitItems(
    bucket: string,
    key: T.Bytes,
    options: T.RangeOptions & { unless?: string } = {},
  ): Promise<Page<T.Item>> {
    return this.#items(bucket, key, options, { waits: true, tag: options.unless }).page();
  }

  /**
   * Follows a bucket for ever: first a snapshot, then its changes. If changes may be missing, it begins a
   * new snapshot. If no node serves it for the timeout, it throws; go on from the saved cursor.
   */
  async *feed(bucket: string, options: T.FeedOptions = {}): AsyncGenerator<T.FeedPage, void> {
    const { part, limit } = options;
    const path = pathOf("/feed", bucket);
    let { cursor, fromNow } = options;
    // The first page does not wait, so that a consumer learns at once that it is current.
    for (let wait = 0; ; wait = WAIT) {
      const from = !cursor && fromNow ? "now" : undefined;
      const query = { cursor, from, part, limit, wait: duration(wait) };
      let answer: Answer<wire.FeedJson>;
      try {
        const call: Call = { method: "GET", path, query, expect: "changes", waits: WAIT };
        answer = await this.#nodes.send(call, options);
      } catch (error) {
        if (!(error instanceof QuorateError && error.code === "resync")) throw error;
        [cursor, fromNow] = [undefined, false];
        await sleep(backoff(5), options.signal);
        continue;
      }
      if (answer.json.stalled) this.#nodes.failOver();
      const { changes, snapshot_ends: snapshotEnds, current, silent } = answer.json;
      const snapshotBegins = !cursor && !fromNow;
      cursor = answer.json.cursor;
      yield { snapshotBegins, changes: changes.map(wire.itemOf), snapshotEnds, cursor, current, silent };
    }
  }

  /** Waits until a key of a strong bucket is free, and takes it. The option `signal` ends only the wait. */
  async lock(bucket: string, key: T.Bytes, options: T.LockOptions = {}): Promise<Lock> {
    const { holder = "", lease = 10_000 } = options;
    const timeout = this.#nodes.timeout(options);
    return acquire({ client: this, bucket, key: bytes(key), holder, lease, timeout }, options);
  }

  /** Runs `work` with a lock. Fails with `LockLostError` if the lock was lost meanwhile. */
  async withLock<Result>(
    bucket: string,
    key: T.Bytes,
    work: (lock: Lock) => Result | Promise<Result>,
    options: T.LockOptions = {},
  ): Promise<Result> {
    const lock = await this.lock(bucket, key, options);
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
  async buckets(options: T.CallOptions = {}): Promise<T.Bucket[]> {
    const call: Call = { method: "GET", path: "/v1/buckets", expect: "buckets" };
    return (await this.#nodes.send<{ buckets: object[] }>(call, options)).json.buckets.map(wire.bucketOf);
  }

  /** Creates a bucket, or changes the given settings. This and the next three need the role `admin`. */
  async putBucket(
    bucket: string,
    settings: T.BucketSettings = {},
    options: T.CallOptions = {},
  ): Promise<T.Bucket> {
    const call = manage("PUT", pathOf("/v1/buckets", bucket), wire.settingsJson(settings));
    return wire.bucketOf((await this.#nodes.send<object>(call, options)).json);
  }

  /** Drops a bucket with all its data. */
  async dropBucket(bucket: string, options: T.CallOptions = {}): Promise<void> {
    await this.#nodes.send(manage("DELETE", pathOf("/v1/buckets", bucket)), options);
  }

  /** Indexes a field of JSON values, such as `/email`. `find` waits for the index, up to its timeout. */
  async putIndex(
    bucket: string,
    index: string,
    on: { pointer: string; kind?: "text" | "number" },
    options: T.CallOptions = {},
  ): Promise<void> {
    const path = pathOf("/v1/buckets", bucket, "indexes", index);
    await this.#nodes.send(manage("PUT", path, JSON.stringify(on)), options);
  }

  /** Drops an index. */
  async dropIndex(bucket: string, index: string, options: T.CallOptions = {}): Promise<void> {
    await this.#nodes.send(manage("DELETE", pathOf("/v1/buckets", bucket, "indexes", index)), options);
  }

  async #write(call: Call, options: T.CallOptions): Promise<T.Written> {
    return wire.writtenOf((await this.#nodes.send<wire.WrittenJson>(call, options)).json);
  }

  #items(bucket: string, key: T.Bytes, options: T.RangeOptions, how: { waits?: true; tag?: string }) {
    const call = range(pathOf("/items", bucket, key), options);
    const convert = (json: wire.KeyJson) => ({ ...wire.itemOf(json), key: bytes(key) });
    return new Listing(this.#nodes, how.waits ? waiting(call, how.tag) : call, options, convert);
  }
}

function read(bucket: string, key: T.Bytes, { sort, r, pr, sites }: T.GetOptions): Call {
  return { method: "GET", path: pathOf("/kv", bucket, key), query: { sort, r, pr, sites }, expect: "found" };
}

function range(path: string, { eq, prefix, from, to, skipped, reverse, r }: T.FindOptions): Call {
  return { method: "GET", path, query: { eq, prefix, from, to, skipped, reverse, r }, expect: "items" };
}

function waiting(call: Call, tag: string | undefined): Call {
  const query = { ...call.query, wait: duration(WAIT) };
  return { ...call, query, headers: { "if-none-match": tag || undefined }, waits: WAIT };
}

function write(
  method: Call["method"],
  bucket: string,
  key: T.Bytes,
  options: T.PutOptions,
  value?: T.Bytes,
): Call {
  const { sort, w, pw, sites, sloppy, opId, ifMatch } = options;
  const body = method === "PUT" || value !== undefined ? bytes(value as T.Bytes) : undefined;
  // A node would close the connection, which could not be told from a lost answer.
  if (body && body.length > VALUE_BYTES_MAX) throw invalid(`a value has at most ${VALUE_BYTES_MAX} bytes`);
  return {
    method,
    path: pathOf("/kv", bucket, key),
    query: { sort, w, pw, sites, sloppy, ttl: duration(options.ttl), if_version: options.ifVersion },
    headers: {
      "content-type": options.contentType,
      "x-quorate-context": options.context || undefined,
      "if-match": ifMatch ? `"${ifMatch}"` : undefined,
      "if-none-match": options.ifAbsent || ifMatch === "" ? "*" : undefined,
    },
    body,
    opId,
    expect: "op_id",
  };
}

function operation(op: string, bucket: string, key: T.Bytes, options: T.PutOptions, value?: T.Bytes): Call {
  const call = write("POST", bucket, key, options, value);
  return { ...call, query: { ...call.query, op } };
}

function manage(method: "PUT" | "DELETE", path: string, json?: string): Call {
  if (json === undefined) return { method, path };
  return { method, path, body: bytes(json), headers: { "content-type": "application/json" }, expect: "name" };
}

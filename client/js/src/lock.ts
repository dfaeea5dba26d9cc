// A lock is a strong key that exists while somebody holds it. Its ttl is the lease, and the version of
// the write that took it is the fencing token. `quorate lock` and the Rust client use the same form.

import { ConflictError, LockLostError, UnavailableError, UnknownOutcomeError } from "./errors.js";
import { backoff, sleep } from "./nodes.js";
import type * as T from "./types.js";
import type { Bytes, LockOptions, WriteOptions, Written } from "./types.js";
import { invalid } from "./wire.js";

/** The calls of the client that a lock needs. */
interface Keys {
  get(bucket: string, key: Bytes, options: T.GetOptions): Promise<T.Got>;
  wait(bucket: string, key: Bytes, options: T.WaitOptions): Promise<T.Got>;
  put(bucket: string, key: Bytes, value: Bytes, options: T.PutOptions): Promise<Written>;
  delete(bucket: string, key: Bytes, options: T.DeleteOptions): Promise<Written>;
}

interface Terms {
  client: Keys;
  bucket: string;
  key: Bytes;
  holder: Bytes;
  lease: number;
  timeout: number;
}

export async function acquire(terms: Terms, { signal }: LockOptions): Promise<Lock> {
  const { client, bucket, key, holder, lease, timeout } = terms;
  if (!(lease >= 1_000 && lease <= 86_400_000)) throw invalid("a lease is from 1 second to 1 day");
  for (;;) {
    let got = await client.get(bucket, key, { timeout, signal });
    if (got.version === undefined) throw invalid(`a lock needs a strong bucket, and "${bucket}" is not one`);
    while (got.values.length > 0) {
      got = await client.wait(bucket, key, { unless: got.context, timeout, signal });
    }
    const sent = performance.now();
    try {
      const taken = await client.put(bucket, key, holder, { ifAbsent: true, ttl: lease, timeout, signal });
      const token = taken.version as number;
      if (performance.now() < sent + lease / 2) return new Lock(terms, token, sent);
      // The answer came so late that the lease may be over. Give the lock back, and try again.
      await client.delete(bucket, key, { ifVersion: token, timeout, signal });
    } catch (error) {
      // If an unknown write has taken the lock, its lease ends like that of a dead holder.
      if (!(error instanceof ConflictError || error instanceof UnknownOutcomeError)) throw error;
    }
  }
}

/** A lock that is held, and renewed in the background until it is released. */
export class Lock {
  /**
   * The fencing token, which is higher for each later holder. A paused process may act after its lease,
   * so whatever the lock protects must refuse a token below the highest that it has seen.
   */
  readonly token: number;
  /** Aborts with a `LockLostError` when the lock may be lost, at best a tenth of the lease before its end. */
  readonly signal: AbortSignal;
  readonly #terms: Terms;
  readonly #released = new AbortController();
  readonly #kept: Promise<void>;

  constructor(terms: Terms, token: number, sent: number) {
    const lost = new AbortController();
    this.#terms = terms;
    this.token = token;
    this.signal = lost.signal;
    this.#kept = this.#keep(token, sent).catch((cause) => {
      const message = "the lock may be lost: it was not renewed or released in time, or its key has changed";
      lost.abort(new LockLostError("lock_lost", message, { cause }));
    });
  }

  /** Releases the lock, and wakes those who wait. Fails with `LockLostError` if it was lost before. */
  async release(): Promise<void> {
    this.#released.abort();
    await this.#kept;
    this.signal.throwIfAborted();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }

  async #keep(version: number, sent: number): Promise<void> {
    const { client, bucket, key, holder, lease } = this.#terms;
    const released = this.#released.signal;
    for (;;) {
      await sleep(sent + lease / 3 - performance.now(), released).catch(() => {});
      // A tenth of the lease is left for clocks that differ, and for the holder to stop.
      const until = sent + lease * 0.9;
      // Only this holder's version is touched: after the lease, another one may have the lock.
      const ifVersion = version;
      if (released.aborted) {
        await this.#insist(until, (how) => client.delete(bucket, key, { ...how, ifVersion }));
        return;
      }
      sent = performance.now();
      const renew = (how: WriteOptions) => client.put(bucket, key, holder, { ...how, ifVersion, ttl: lease });
      version = (await this.#insist(until, renew)).version as number;
      // A paused process may have renewed in time for the nodes, but not for its own promise.
      if (performance.now() > until) throw new Error("the renewal came too late");
    }
  }

  /** Repeats a write, under one operation id, until its outcome is known or the time is over. */
  async #insist(until: number, write: (how: WriteOptions) => Promise<Written>): Promise<Written> {
    let opId: string | undefined;
    let cause: unknown;
    for (let round = 0; ; round++) {
      const left = until - performance.now();
      if (left <= 0) throw new Error("the lease is over", { cause });
      try {
        return await write({ opId, timeout: Math.min(left, this.#terms.timeout) });
      } catch (error) {
        if (error instanceof UnknownOutcomeError && error.opId) opId = error.opId;
        else if (!(error instanceof UnavailableError)) throw error;
        // Whoever releases a lock does not want to wait for the end of a long lease.
        if (this.#released.signal.aborted) throw error;
        cause = error;
      }
      await sleep(Math.min(backoff(round), until - performance.now()));
    }
  }
}

// A lock is a strong key that exists while it is held. Its TTL is the lease, and the version of the acquiring
// write is the fencing token. `quorate lock` and the Rust client use the same format. In a sorted bucket,
// the lock is the key's item with the empty sort key.

import * as calls from "./calls.js";
import { ConflictError, invalid, LockLostError, UnavailableError, UnknownOutcomeError } from "./errors.js";
import type { Call } from "./operation.js";
import { backoff } from "./retry.js";
import type { Sender } from "./sender.js";
import { onAbort, sleep, throwIfAborted, waitFor, deadlineIn } from "./time.js";
import type { Bytes, LockOptions } from "./types.js";
import { parseGot, type KeyJson } from "./wire.js";

const DEFAULT_LEASE_MS = 10_000;
/** The holder relies on this fraction of the lease. The rest allows for clock skew and time to stop. */
const SAFE_FRACTION = 0.9;
/** How long an aborted acquisition waits for the lock to be released. */
const GRACE_MS = 1_000;

/** Sends the requests that acquire, renew and release a lock. */
export class Lease {
  readonly length: number;
  /** The version of the last write that was acknowledged. */
  version = 0;
  /** When the last acknowledged write was first sent. The lease cannot have started earlier. */
  sentAt = 0;
  readonly #holder: Bytes;

  constructor(
    readonly sender: Sender,
    readonly target: calls.BucketKey,
    readonly options: LockOptions,
    /** Registers a task that `close` must await, because it may have to release the lock. */
    readonly track: (work: Promise<unknown>) => void,
  ) {
    this.length = options.lease ?? DEFAULT_LEASE_MS;
    this.#holder = options.holder ?? "";
  }

  /** Returns the milliseconds for which the holder may still rely on the lock. */
  left(): number {
    return this.sentAt + this.length * SAFE_FRACTION - performance.now();
  }

  async acquire(): Promise<Lock> {
    const deadline = performance.now() + (this.options.wait ?? Infinity);
    const signals = [this.options.signal, this.sender.closed];
    for (let round = 0; ; round++) {
      await this.#waitUntilFree(deadline);
      const acquiring = this.#tryAcquire();
      this.track(acquiring);
      const ended = (report: () => void) => void acquiring.then(report, report);
      await waitFor<void>(deadlineIn(this.length), signals, ended).catch(async (reason) => {
        const released = acquiring.then((lock) => lock?.release()).catch(() => {});
        await waitFor<void>(deadlineIn(GRACE_MS), [], (report) => void released.then(report));
        throw reason;
      });
      const lock = await acquiring;
      if (lock) return lock;
      // Allow a second round after a lost race, so that its read can report who holds the lock.
      if (round > 0 && performance.now() > deadline) {
        throw new UnavailableError("unavailable", "timed out acquiring the lock; try again later");
      }
      await sleep(backoff(round), signals);
    }
  }

  async renew(shouldRetry: () => boolean): Promise<void> {
    const sentAt = performance.now();
    this.version = await this.#retryWrite(this.#put(this.version), shouldRetry);
    this.sentAt = sentAt;
  }

  /** Deletes only this holder's version: if the lease has expired, another client may hold the lock. */
  async release(): Promise<void> {
    await this.#retryWrite(calls.remove(this.target, { sort: "", ifVersion: this.version }), () => false);
  }

  #put(ifVersion: number): Call {
    return calls.put(this.target, this.#holder, { sort: "", ifVersion, ttl: this.length });
  }

  async #waitUntilFree(deadline: number): Promise<void> {
    const read = calls.read(this.target, { sort: "" });
    let got = parseGot((await this.sender.send<KeyJson>(read, this.options)).json);
    if (got.version === undefined) throw invalid(`a lock needs a strong bucket, not "${this.target.bucket}"`);
    while (got.values.length > 0) {
      const left = deadline - performance.now();
      if (left <= 0) throw new ConflictError("conflict", `"${got.values}" holds the lock; try again later`);
      const call = calls.longPoll(read, `"${got.context}"`, Math.min(left, calls.LONG_POLL_MS));
      const { json } = await this.sender.send<KeyJson | undefined>(call, this.options);
      if (json) got = parseGot(json);
    }
  }

  /** Tries to acquire the lock once. Returns undefined if the caller should retry. */
  async #tryAcquire(): Promise<Lock | undefined> {
    // Unlike ifAbsent, this fails if the bucket has been replaced by one that is not strong.
    const call = this.#put(0);
    call.onIdAssigned = () => (this.sentAt = performance.now());
    try {
      this.version = await this.sender.send<KeyJson>(call, this.options).then(
        ({ json }) => json.version as number,
        (error) => {
          if (!(error instanceof UnknownOutcomeError && error.opId)) throw error;
          // Resolve the outcome even after an abort, because releasing the lock requires its version.
          return this.#retryWrite({ ...call, opId: error.opId }, () => false);
        },
      );
      const signals = [this.options.signal, this.sender.closed];
      const isLate = performance.now() > this.sentAt + this.length / 2;
      if (!isLate && !signals.some((signal) => signal?.aborted)) return new Lock(this);
      await this.release();
      throwIfAborted(signals);
    } catch (error) {
      // If a write with an unknown outcome acquired the lock, the lock is freed when its lease expires.
      if (!(error instanceof ConflictError || error instanceof UnknownOutcomeError)) throw error;
    }
    return undefined;
  }

  /** Retries a write under one operation id while `shouldRetry` is true. Returns the new version. */
  async #retryWrite(call: Call, shouldRetry: () => boolean): Promise<number> {
    let { opId } = call;
    for (let round = 0; ; round++) {
      const timeout = Math.min(this.left() > 0 ? this.left() : GRACE_MS, this.sender.timeout(this.options));
      try {
        const { json } = await this.sender.send<KeyJson>({ ...call, opId }, { traffic: "lock", timeout });
        return json.version as number;
      } catch (error) {
        if (error instanceof UnknownOutcomeError && error.opId) opId = error.opId;
        else if (!(error instanceof UnavailableError)) throw error;
        if (!shouldRetry()) throw error;
      }
      await sleep(backoff(round), []);
    }
  }
}

/** A lock that is held. Until it is released or lost, it is renewed, and keeps the process alive. */
export class Lock {
  /**
   * The fencing token, which is higher for each later holder. A paused process may act after its lease,
   * so whatever the lock protects must reject a token below the highest that it has seen.
   */
  readonly token: number;
  /** Aborts with a `LockLostError` when the lock may be lost, at best a tenth of the lease before its end. */
  readonly signal: AbortSignal;
  readonly #lease: Lease;
  readonly #lost = new AbortController();
  readonly #removeCloseListener: () => void;
  #error: LockLostError | undefined;
  /** The `performance.now()` time until which the holder may rely on the lock. */
  #validUntil = 0;
  #timers: ReturnType<typeof setTimeout>[] = [];
  #renewal: Promise<void> | undefined;
  #release: Promise<void> | undefined;

  constructor(lease: Lease) {
    this.#lease = lease;
    this.token = lease.version;
    // Timers cannot fire while the event loop is blocked, so the signal checks the clock on access.
    this.signal = Object.defineProperties(this.#lost.signal, {
      aborted: { get: () => this.#checkLost() !== undefined },
      throwIfAborted: { value: () => this.#throwIfLost() },
    });
    this.#schedule();
    this.#removeCloseListener = onAbort(lease.sender.closed, () => {
      this.#markLost(lease.sender.closed.reason);
      this.release().catch(() => {});
    });
  }

  /** False once the lock is released or may be lost. Accurate even while the event loop is blocked. */
  get held(): boolean {
    return !this.#checkLost() && !this.#release;
  }

  /**
   * Releases the lock, and wakes its waiters. Throws `LockLostError` if the lock was already lost, or if no
   * node confirms the release; the lock is then freed when its lease expires.
   */
  async release(): Promise<void> {
    this.#checkLost();
    this.#release ??= this.#releaseLease();
    this.#lease.track(this.#release);
    await this.#release;
    this.#throwIfLost();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }

  #schedule(): void {
    const { sentAt, length } = this.#lease;
    const at = (time: number, act: () => void) => setTimeout(act, Math.max(time - performance.now(), 0));
    this.#validUntil = sentAt + length * SAFE_FRACTION;
    this.#timers.forEach(clearTimeout);
    this.#timers = [
      at(sentAt + length / 3, () => (this.#renewal = this.#renew().catch((cause) => this.#markLost(cause)))),
      at(this.#validUntil, () => this.#markLost()),
    ];
  }

  async #renew(): Promise<void> {
    if (this.held) await this.#lease.renew(() => this.held);
    // Once reported as lost, a lock stays lost even if the renewal succeeded.
    if (this.held) this.#schedule();
  }

  async #releaseLease(): Promise<void> {
    this.#stop();
    await this.#renewal;
    await this.#lease.release().catch((cause) => this.#markLost(cause));
  }

  #checkLost(): LockLostError | undefined {
    if (!this.#release && performance.now() >= this.#validUntil) this.#markLost();
    return this.#error;
  }

  #throwIfLost(): void {
    if (this.#checkLost()) throw this.#error;
  }

  #markLost(cause: unknown = new Error("the lease has expired")): void {
    if (this.#error) return;
    const message = "the lock may be lost: it was not renewed or released in time, or its key has changed";
    this.#error = new LockLostError("conflict", message, { cause });
    this.#stop();
    this.#lost.abort(this.#error);
  }

  #stop(): void {
    this.#timers.forEach(clearTimeout);
    this.#removeCloseListener();
  }
}

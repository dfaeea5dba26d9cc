// A lock is a strong key that exists while somebody holds it. Its ttl is the lease, and the version of
// the write that took it is the fencing token. `quorate lock` and the Rust client use the same form.

import * as calls from "./calls.js";
import { ConflictError, invalid, LockLostError, UnavailableError, UnknownOutcomeError } from "./errors.js";
import type { Call } from "./operation.js";
import { backoff } from "./retry.js";
import type { Sender } from "./sender.js";
import { onAbort, sleep, throwIfAborted, waitFor, within } from "./time.js";
import type { Bytes, LockOptions } from "./types.js";
import { gotOf, type KeyJson } from "./wire.js";

const LEASE = 10_000;
/** The rest of the lease is left for clocks that differ, and for the holder to stop. */
const TRUSTED = 0.9;
/** So many milliseconds, an aborted acquisition waits until it has given the lock back. */
const GRACE = 1_000;

/** The requests of one contender for a lock. */
export class Lease {
  readonly length: number;
  /** The version of the last write that was acknowledged. */
  version = 0;
  /** When that write was first sent. The lease has begun no earlier. */
  sent = 0;
  readonly #holder: Bytes;

  constructor(
    readonly sender: Sender,
    readonly target: calls.Target,
    readonly options: LockOptions,
    /** Lets `close` wait for work that may have to give the lock back. */
    readonly track: (work: Promise<unknown>) => void,
  ) {
    this.length = options.lease ?? LEASE;
    this.#holder = options.holder ?? "";
  }

  /** Returns for how long the holder may still rely on the lock. */
  left(): number {
    return this.sent + this.length * TRUSTED - performance.now();
  }

  async acquire(): Promise<Lock> {
    const deadline = performance.now() + (this.options.wait ?? Infinity);
    const signals = [this.options.signal, this.sender.closed];
    for (let round = 0; ; round++) {
      await this.#untilFree(deadline);
      const taking = this.#take();
      this.track(taking);
      const ended = (report: () => void) => void taking.then(report, report);
      await waitFor<void>(within(this.length), signals, ended).catch(async (reason) => {
        const returned = taking.then((lock) => lock?.release()).catch(() => {});
        await waitFor<void>(within(GRACE), [], (report) => void returned.then(report));
        throw reason;
      });
      const lock = await taking;
      if (lock) return lock;
      // After one lost race, the next read names the holder.
      if (round > 0 && performance.now() > deadline) {
        throw new UnavailableError("unavailable", "timed out acquiring the lock; try again later");
      }
      await sleep(backoff(round), signals);
    }
  }

  async renew(isWanted: () => boolean): Promise<void> {
    const sent = performance.now();
    const call = calls.put(this.target, this.#holder, { ifVersion: this.version, ttl: this.length });
    this.version = await this.#insist(call, isWanted);
    this.sent = sent;
  }

  /** Touches only this holder's version: after the lease, another one may have the lock. */
  async giveBack(): Promise<void> {
    await this.#insist(calls.remove(this.target, { ifVersion: this.version }), () => false);
  }

  async #untilFree(deadline: number): Promise<void> {
    const read = calls.read(this.target, {});
    let got = gotOf((await this.sender.send<KeyJson>(read, this.options)).json);
    if (got.version === undefined) throw invalid(`a lock needs a strong bucket, not "${this.target.bucket}"`);
    while (got.values.length > 0) {
      const left = deadline - performance.now();
      if (left <= 0) throw new ConflictError("conflict", `"${got.values}" holds the lock; try again later`);
      const call = calls.waiting(read, `"${got.context}"`, Math.min(left, calls.WAIT));
      const { json } = await this.sender.send<KeyJson | undefined>(call, this.options);
      if (json) got = gotOf(json);
    }
  }

  /** Returns undefined if the contender should try again. */
  async #take(): Promise<Lock | undefined> {
    // Unlike ifAbsent, this fails if the bucket has been replaced by one that is not strong.
    const call = calls.put(this.target, this.#holder, { ifVersion: 0, ttl: this.length });
    call.onDated = () => (this.sent = performance.now());
    try {
      this.version = await this.sender.send<KeyJson>(call, this.options).then(
        ({ json }) => json.version as number,
        (error) => {
          if (!(error instanceof UnknownOutcomeError && error.opId)) throw error;
          // Even after an abort, the outcome is needed: without the version, the lock cannot be given back.
          return this.#insist({ ...call, opId: error.opId }, () => false);
        },
      );
      const signals = [this.options.signal, this.sender.closed];
      const isLate = performance.now() > this.sent + this.length / 2;
      if (!isLate && !signals.some((signal) => signal?.aborted)) return new Lock(this);
      await this.giveBack();
      throwIfAborted(signals);
    } catch (error) {
      // If an unknown write has taken the lock, its lease ends like that of a dead holder.
      if (!(error instanceof ConflictError || error instanceof UnknownOutcomeError)) throw error;
    }
    return undefined;
  }

  /** Repeats a write under one operation id, while `isWanted`. Returns the new version. */
  async #insist(call: Call, isWanted: () => boolean): Promise<number> {
    let { opId } = call;
    for (let round = 0; ; round++) {
      const timeout = Math.min(this.left() > 0 ? this.left() : GRACE, this.sender.timeout(this.options));
      try {
        const { json } = await this.sender.send<KeyJson>({ ...call, opId }, { lane: "lock", timeout });
        return json.version as number;
      } catch (error) {
        if (error instanceof UnknownOutcomeError && error.opId) opId = error.opId;
        else if (!(error instanceof UnavailableError)) throw error;
        if (!isWanted()) throw error;
      }
      await sleep(backoff(round), []);
    }
  }
}

/** A lock that is held. Until it is released or lost, it is renewed, and keeps the process alive. */
export class Lock {
  /**
   * The fencing token, which is higher for each later holder. A paused process may act after its lease,
   * so whatever the lock protects must refuse a token below the highest that it has seen.
   */
  readonly token: number;
  /** Aborts with a `LockLostError` when the lock may be lost, at best a tenth of the lease before its end. */
  readonly signal: AbortSignal;
  readonly #lease: Lease;
  readonly #lost = new AbortController();
  readonly #forget: () => void;
  #error: LockLostError | undefined;
  /** Until then, the holder may rely on the lock. */
  #until = 0;
  #timers: ReturnType<typeof setTimeout>[] = [];
  #renewal: Promise<void> | undefined;
  #release: Promise<void> | undefined;

  constructor(lease: Lease) {
    this.#lease = lease;
    this.token = lease.version;
    // No timer fires while the holder blocks the event loop, so the signal looks at the clock when asked.
    this.signal = Object.defineProperties(this.#lost.signal, {
      aborted: { get: () => this.#loss() !== undefined },
      throwIfAborted: { value: () => this.#throwIfLost() },
    });
    this.#schedule();
    this.#forget = onAbort(lease.sender.closed, () => {
      this.#lose(lease.sender.closed.reason);
      this.release().catch(() => {});
    });
  }

  /** False once the lock is released, or may be lost. It is right even while the event loop is blocked. */
  get held(): boolean {
    return !this.#loss() && !this.#release;
  }

  /**
   * Releases the lock, and wakes those who wait. Fails with `LockLostError` if it was lost before, or if no
   * node confirms the release; the lock then ends with its lease.
   */
  async release(): Promise<void> {
    this.#loss();
    this.#release ??= this.#giveBack();
    this.#lease.track(this.#release);
    await this.#release;
    this.#throwIfLost();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }

  #schedule(): void {
    const { sent, length } = this.#lease;
    const at = (time: number, act: () => void) => setTimeout(act, Math.max(time - performance.now(), 0));
    this.#until = sent + length * TRUSTED;
    this.#timers.forEach(clearTimeout);
    this.#timers = [
      at(sent + length / 3, () => (this.#renewal = this.#renew().catch((cause) => this.#lose(cause)))),
      at(this.#until, () => this.#lose()),
    ];
  }

  async #renew(): Promise<void> {
    if (this.held) await this.#lease.renew(() => this.held);
    // A lock that has once looked lost stays so, even if the nodes have renewed it.
    if (this.held) this.#schedule();
  }

  async #giveBack(): Promise<void> {
    this.#stop();
    await this.#renewal;
    await this.#lease.giveBack().catch((cause) => this.#lose(cause));
  }

  #loss(): LockLostError | undefined {
    if (!this.#release && performance.now() >= this.#until) this.#lose();
    return this.#error;
  }

  #throwIfLost(): void {
    if (this.#loss()) throw this.#error;
  }

  #lose(cause: unknown = new Error("the lease has expired")): void {
    if (this.#error) return;
    const message = "the lock may be lost: it was not renewed or released in time, or its key has changed";
    this.#error = new LockLostError("conflict", message, { cause });
    this.#stop();
    this.#lost.abort(this.#error);
  }

  #stop(): void {
    this.#timers.forEach(clearTimeout);
    this.#forget();
  }
}

// Backpressure: limits the requests in flight, and queues the others in FIFO order.
//
// A request keeps its permits between attempts, so a failing cluster does not receive the whole queue.

import { UnavailableError } from "./errors.js";
import { now, type Signals, waitFor } from "./time.js";

export interface PermitRequest {
  began: number;
  timeout: number;
  /** Whether the caller set the timeout. The default timeout restarts whenever the queue advances. */
  isExplicit: boolean;
  /** The number of permits to acquire. A batch needs several, because it is more work for a node. */
  permits: number;
  /** Set for a write whose preceding read has already queued. It goes to the front of the queue. */
  isFollowUp: boolean;
}

/** An entry of a circular linked list, so that an aborted call is removed in constant time. */
class Waiter {
  previous: Waiter = this;
  next: Waiter = this;

  constructor(
    readonly permits: number,
    readonly admit: () => void,
  ) {}

  insertAfter(other: Waiter): void {
    this.previous = other;
    this.next = other.next;
    other.next.previous = this;
    other.next = this;
  }

  remove(): void {
    this.previous.next = this.next;
    this.next.previous = this.previous;
  }
}

export class PermitPool {
  readonly #queue = new Waiter(0, () => {});
  #free: number;
  #progressAt = -Infinity;
  /** The highest recent response time, in milliseconds. */
  latency = 0;

  constructor(size: number) {
    this.#free = size;
  }

  /** Acquires permits, and returns the request's deadline. Holds no permits if it throws. */
  async acquire(request: PermitRequest, signals: Signals): Promise<number> {
    const { began, timeout, isExplicit, permits } = request;
    const deadline = () => (isExplicit ? began : Math.max(began, this.#progressAt)) + timeout;
    const isFree = this.#free >= permits && this.#queue.next === this.#queue;
    if (isFree) this.#free -= permits;
    else if (!(await this.#wait(request, deadline, signals))) throw queueTimeoutError();
    // Fail if too little time remains: a write that times out in flight has an unknown outcome. The cap still
    // admits new calls, so that the latency is measured again.
    const needed = Math.min(timeout / 10 + (isFree ? 1 : 3) * this.latency, timeout * (isFree ? 0.5 : 0.8));
    if (deadline() - now() >= needed) return deadline();
    this.release(permits);
    throw queueTimeoutError();
  }

  release(permits: number): void {
    this.#free += permits;
    while (this.#queue.next !== this.#queue && this.#queue.next.permits <= this.#free) {
      this.#free -= this.#queue.next.permits;
      this.#queue.next.admit();
    }
  }

  /** Records a final response. Failures do not count, so queued calls time out if the cluster is down. */
  recordResponse(latency: number): void {
    this.#progressAt = now();
    this.latency = Math.max(latency, this.latency * 0.98);
  }

  #wait({ permits, isFollowUp }: PermitRequest, deadline: () => number, signals: Signals) {
    return waitFor<true>(deadline, signals, (report) => {
      const waiter = new Waiter(permits, () => report(true));
      waiter.insertAfter(isFollowUp ? this.#queue : this.#queue.previous);
      return () => waiter.remove();
    });
  }
}

function queueTimeoutError(): UnavailableError {
  const advice = "check that the nodes respond, make fewer calls at once, or allow more time";
  const problem = "the call timed out in the client's queue";
  const message = `${problem}, and was not applied; ${advice}`;
  return new UnavailableError("overloaded", message, { withoutOutcome: `${problem}; ${advice}` });
}

// Backpressure: bounds the requests in flight, and queues the others in their order.
//
// A request keeps its place between its attempts, so a failing cluster is not sent the whole queue.

import { UnavailableError } from "./errors.js";
import { now, type Signals, waitFor } from "./time.js";

export interface Ticket {
  began: number;
  timeout: number;
  /** The caller has chosen the timeout. Otherwise, it begins anew whenever the queue moves. */
  isFixed: boolean;
  /** The places to take. A batch takes several, because it is more work for a node. */
  places: number;
  /** The write of a call that has queued for its read already. It goes to the front. */
  isFollowUp: boolean;
}

/** A link of a circular list, which an aborted call leaves in constant time. */
class Waiter {
  previous: Waiter = this;
  next: Waiter = this;

  constructor(
    readonly places: number,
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

export class Pool {
  readonly #queue = new Waiter(0, () => {});
  #free: number;
  #movedAt = -Infinity;
  /** The time that the slowest of the recent answers took. */
  latency = 0;

  constructor(size: number) {
    this.#free = size;
  }

  /** Takes places, and returns the request's deadline. If it throws, it has taken none. */
  async enter(ticket: Ticket, signals: Signals): Promise<number> {
    const { began, timeout, isFixed, places } = ticket;
    const deadline = () => (isFixed ? began : Math.max(began, this.#movedAt)) + timeout;
    const isFree = this.#free >= places && this.#queue.next === this.#queue;
    if (isFree) this.#free -= places;
    else if (!(await this.#wait(ticket, deadline, signals))) throw expired();
    // A write that the deadline interrupts would turn "not applied" into "unknown". The bound lets fresh
    // calls through, so that the latency is measured again.
    const needed = Math.min(timeout / 10 + 3 * this.latency, timeout * (isFree ? 0.5 : 0.8));
    if (deadline() - now() >= needed) return deadline();
    this.leave(places);
    throw expired();
  }

  leave(places: number): void {
    this.#free += places;
    while (this.#queue.next !== this.#queue && this.#queue.next.places <= this.#free) {
      this.#free -= this.#queue.next.places;
      this.#queue.next.admit();
    }
  }

  /** Records a final answer. Only these move the queue, so a dead cluster fails all calls in one timeout. */
  answered(latency: number): void {
    this.#movedAt = now();
    this.latency = Math.max(latency, this.latency * 0.98);
  }

  #wait({ places, isFollowUp }: Ticket, deadline: () => number, signals: Signals) {
    return waitFor<true>(deadline, signals, (report) => {
      const waiter = new Waiter(places, () => report(true));
      waiter.insertAfter(isFollowUp ? this.#queue : this.#queue.previous);
      return () => waiter.remove();
    });
  }
}

function expired(): UnavailableError {
  const advice = "check that the nodes respond, make fewer calls at once, or allow more time";
  const problem = "the call timed out in the client's queue";
  const message = `${problem}, and was not applied; ${advice}`;
  return new UnavailableError("overloaded", message, { withoutOutcome: `${problem}; ${advice}` });
}

// The usual response times of the site, and the budget for hedged reads.
//
// Response times are not kept per node: a node that stays slow must not become its own standard.

const SLOW_MIN_MS = 30;
const SLOW_IF_UNKNOWN_MS = 1_000;
const PROBE_TIMEOUT_MIN_MS = 600;
const PROBE_TIMEOUT_IF_UNKNOWN_MS = 2_000;
const KINDS_MAX = 1_024;
const READS_PER_HEDGE = 20;
const HEDGE_BURST = 20;

/** Moving averages in milliseconds, for each kind of request. */
export class Latencies {
  readonly #means = new Map<string, number>();

  record(kind: string, ms: number): void {
    if (this.#means.size > KINDS_MAX) this.#means.clear();
    const mean = this.#means.get(kind);
    // Cap the sample, so that one stall does not hide the next.
    const capped = Math.min(ms, this.slowThreshold(kind));
    this.#means.set(kind, mean === undefined ? ms : mean + (capped - mean) / 8);
  }

  slowThreshold(kind: string): number {
    const mean = this.#means.get(kind);
    return mean === undefined ? SLOW_IF_UNKNOWN_MS : Math.max(4 * mean, SLOW_MIN_MS);
  }

  /** Allows four round trips, because a probe may need a new TLS connection. */
  probeTimeout(): number {
    if (this.#means.size === 0) return PROBE_TIMEOUT_IF_UNKNOWN_MS;
    return Math.max(4 * Math.min(...this.#means.values()), PROBE_TIMEOUT_MIN_MS);
  }
}

/** A token bucket that only reads refill, so that hedges cannot overload a slow cluster. */
export class HedgeBudget {
  #tokens = HEDGE_BURST * READS_PER_HEDGE;

  deposit(): void {
    this.#tokens = Math.min(this.#tokens + 1, HEDGE_BURST * READS_PER_HEDGE);
  }

  withdraw(): boolean {
    if (this.#tokens < READS_PER_HEDGE) return false;
    this.#tokens -= READS_PER_HEDGE;
    return true;
  }
}

// Watches one attempt for a slow or unresponsive node.
//
// An overdue read is hedged. A write never is, because two attempts can have different outcomes: an overdue
// write only makes new calls avoid the node. Any attempt fails once its node also ignores a health probe to
// which another node responds, and the usual retry rules then apply.

import type { EncodedRequest } from "./encoding.js";
import type { HedgeBudget, Latencies } from "./latency.js";
import type { Node, TrafficClass } from "./node.js";
import type { Call } from "./operation.js";
import type { Failure } from "./retry.js";
import { now, type Signals, sleep } from "./time.js";
import { type Exchange, type HttpRequest, isLarge, type Reply } from "./transport.js";

const TICK_MS = 50;
const PROBE_AFTER_MS = 250;
const VERIFY_TIMEOUT_MIN_MS = 1_000;
/** A large upload fills the link, which then delays or loses probes. Its node has this much longer. */
const UPLOAD_SILENCE_MS = 2_000;
const QUERY_ALLOWANCE_MS = 250;
const BYTES_PER_MS = 1_000;
/** A request that takes this many times the slow threshold counts even if the node completes others. */
const VERY_SLOW = 8;

/** Returns the extra milliseconds allowed for a large message. */
const transferTime = (size = 0) => (size > 16 << 10 ? size / BYTES_PER_MS : 0);

/** Groups requests that take about equally long. A bucket or `sites` may involve a distant site. */
function kindOf({ method, path, query }: Call): string | undefined {
  const isPredictable = query?.key !== undefined || path.startsWith("/index/");
  return isPredictable ? `${method === "GET"} ${path} ${query?.sites}` : undefined;
}

/** What a watchdog needs from the client's view of the cluster. */
export interface WatchedNodes {
  readonly latencies: Latencies;
  readonly hedges: HedgeBudget;
  alternativeTo(node: Node): Node | undefined;
  avoid(node: Node): void;
  markSlow(node: Node, delay: number): void;
  recordFailure(node: Node, traffic: TrafficClass, failure: Failure): void;
  probe(limit: number, signals: Signals, except: ReadonlySet<Node>): Promise<void>;
  exchange(node: Node, request: HttpRequest, limit: number, signals: Signals): Promise<Reply | Failure>;
}

export class Watchdog {
  readonly #began = performance.now();
  /** Undefined if the duration is unpredictable. Such a request is never overdue. */
  readonly #kind: string | undefined;
  readonly #isRead: boolean;
  readonly #threshold: number;
  readonly #tick: number;

  /** `call` is omitted for a batch, and `encoded` too for discovery. */
  constructor(
    private readonly nodes: WatchedNodes,
    private readonly node: Node,
    private readonly encoded?: EncodedRequest,
    call?: Call,
  ) {
    this.#kind = call && kindOf(call);
    this.#isRead = call?.method === "GET";
    const allowance = call?.path.startsWith("/kv/") ? 0 : QUERY_ALLOWANCE_MS;
    this.#threshold = this.#kind ? nodes.latencies.slowThreshold(this.#kind) + allowance : Infinity;
    this.#tick = Math.min(this.#threshold / 2, TICK_MS);
  }

  /** Calls `end` with the reply to a hedge, or with an error. Returns a function that stops watching. */
  start(exchange: Exchange, limit: number, end: (result: Reply | Error) => void): () => void {
    let stop: AbortController | undefined;
    // Most attempts end within the first tick, and cost only this timer.
    const timer = setTimeout(() => {
      stop = new AbortController();
      this.#watch(exchange, limit, [stop.signal]).then(end, () => {});
    }, this.#tick);
    return () => {
      clearTimeout(timer);
      stop?.abort();
    };
  }

  recordSuccess(): void {
    if (!this.#kind) return;
    this.nodes.latencies.record(this.#kind, performance.now() - this.#began);
    if (this.#isRead) this.nodes.hedges.deposit();
    else this.node.wroteAt = performance.now();
  }

  async #watch(exchange: Exchange, limit: number, signals: Signals): Promise<Reply | Error> {
    const { nodes, node } = this;
    const threshold = this.#threshold;
    let mayHedge = this.#isRead;
    // Count ticks instead of reading the clock, so that a blocked event loop counts as one tick.
    for (let ticks = 2; ; ticks++) {
      await sleep(this.#tick, signals);
      const waited = ticks * this.#tick - transferTime(this.encoded?.request.body?.length);
      if (waited < Math.min(threshold, PROBE_AFTER_MS)) continue;
      await sleep(1, signals); // Timers run before I/O, so a response may be waiting in the socket.
      if (exchange.isResponding()) continue;
      const isOverdue = waited >= threshold;
      // Only writes show progress here, because a node with a slow disk still serves reads.
      const isStalled = isOverdue && !this.#isRead && performance.now() - node.wroteAt >= threshold;
      const isSlow = isStalled || waited >= VERY_SLOW * threshold;
      // The duration of a large upload depends on the link, and says nothing about the node.
      if (isSlow && !isLarge(this.encoded?.request)) nodes.markSlow(node, waited);
      const best = nodes.alternativeTo(node);
      if (!best || (best.avoidUntil ?? 0) > performance.now()) {
        const timeout = Math.max(nodes.latencies.probeTimeout(), VERIFY_TIMEOUT_MIN_MS);
        await nodes.probe(timeout, signals, new Set([node]));
      }
      const other = nodes.alternativeTo(node);
      if (!other) continue;
      if (mayHedge && isOverdue && nodes.hedges.withdraw()) {
        mayHedge = false;
        const reply = await this.#hedge(other, limit, signals);
        if (!reply) continue; // The first attempt may still succeed.
        if (waited > transferTime(reply.text.length)) nodes.markSlow(node, waited);
        return reply;
      }
      if (waited < PROBE_AFTER_MS) continue;
      await this.#probeHealth(other, signals);
      if (this.#isUnresponsive() && !exchange.isResponding()) {
        return new Error("no response to the request or to a health probe");
      }
    }
  }

  #isUnresponsive(): boolean {
    return this.node.ignoredProbeAt > Math.max(this.#began, this.node.respondedAt) + this.#uploadAllowance();
  }

  #uploadAllowance(): number {
    return isLarge(this.encoded?.request) ? UPLOAD_SILENCE_MS : 0;
  }

  async #hedge(other: Node, limit: number, signals: Signals): Promise<Reply | undefined> {
    const { request, decode } = this.encoded as EncodedRequest;
    const reply = await this.nodes.exchange(other, request, limit, signals);
    if (signals[0]?.aborted) return undefined;
    const [result] = "error" in reply ? [reply] : decode(reply);
    if (!result || !("error" in result)) return reply as Reply;
    if (result.retry !== "never") this.nodes.recordFailure(other, "plain", result);
    return undefined;
  }

  /** Probes the node, unless its state is known or another call is probing it. */
  async #probeHealth(other: Node, signals: Signals): Promise<void> {
    const { nodes, node } = this;
    const sent = performance.now();
    if (this.#isUnresponsive() || sent < Math.max(node.nextProbe, node.respondedAt + PROBE_AFTER_MS)) return;
    const timeout = nodes.latencies.probeTimeout();
    const deadline = now() + timeout + this.#uploadAllowance();
    node.nextProbe = Infinity;
    const probe = { method: "GET", url: "/health/live", headers: {} };
    await nodes.exchange(node, probe, timeout + this.#uploadAllowance(), signals);
    // Only a timeout counts. A draining node accepts no connections, but completes its requests.
    if (node.respondedAt < sent && now() >= deadline) {
      // If the other node is silent too, the link may be slow or full, and failing over would not help.
      if (other.respondedAt < sent) await nodes.exchange(other, probe, timeout, signals);
      if (other.respondedAt >= sent && node.respondedAt < sent) node.ignoredProbeAt = performance.now();
      else if (other.respondedAt < sent && !signals[0]?.aborted) nodes.avoid(other);
    }
    node.nextProbe = sent + PROBE_AFTER_MS;
  }
}

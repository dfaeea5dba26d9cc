// Queues a request, then tries one node after another until it completes or times out.

import { InvalidError } from "./errors.js";
import { Batcher, encodeBatch, encodeSingle } from "./encoding.js";
import type { Node, TrafficClass } from "./node.js";
import { Nodes } from "./nodes.js";
import { type NodeResponse, type Call, Operation, type CallOutcome } from "./operation.js";
import { PermitPool } from "./pool.js";
import { backoff, type Failure, RetryBudget, combineFailures, concernsRequest } from "./retry.js";
import { now, type Signals, sleep, throwIfAborted } from "./time.js";
import { IS_NODE } from "./transport.js";
import type { CallOptions, ClientOptions } from "./types.js";
import { Watchdog } from "./watchdog.js";

export interface SendOptions extends CallOptions {
  /** When the call began, if this is not its first request. */
  began?: number;
  traffic?: TrafficClass;
}

/** The retry state of a request that a pool has admitted. */
interface RetryState {
  pending: Operation[];
  isBatch: boolean;
  /** The number of operations per attempt, once the batch has been split. */
  partSize?: number;
  /** Whether the caller set the timeout. The default restarts when a batch makes progress or is split. */
  isExplicit: boolean;
  traffic: TrafficClass;
  signals: Signals;
  timeout: number;
  deadline: number;
  /** The nodes that have failed since the last backoff. */
  tried: Set<Node>;
  /** The nodes that have rejected the request for a reason that may not be their fault. */
  rejecting: Set<Node>;
  round: number;
  lastFailure?: Failure;
}

const DEFAULT_TIMEOUT_MS = 10_000;
/** Without an explicit timeout, waits and feeds keep retrying through an outage of this length. */
const OUTAGE_MAX_MS = 60_000;
const MAX_CONNECTIONS = 32;
/** Below a browser's six connections per host: a timeout in its queue would be an unknown outcome. */
const BROWSER_CONNECTIONS = 4;
const FEW_ATTEMPTS = 3;
const PROBE_TIMEOUT_MIN = 2_000;
const OPERATIONS_PER_PERMIT = 16;
/** Each batch uses at most a quarter of the pool, so a multi-key call leaves capacity for other calls. */
const CONCURRENT_BATCHES = 3;
/** A batch that times out is split into this many parts, since its response size is unpredictable. */
const SPLIT_PARTS = 8;

export class Sender {
  readonly nodes: Nodes;
  readonly #closed = new AbortController();
  readonly #batcher = new Batcher();
  readonly #timeout: number | undefined;
  readonly #pools: Record<TrafficClass, PermitPool>;
  readonly #permitsMax: number;
  readonly #budget: RetryBudget;

  constructor(addresses: unknown[], options: ClientOptions) {
    const { maxConnections = IS_NODE ? MAX_CONNECTIONS : BROWSER_CONNECTIONS } = options;
    this.nodes = new Nodes(addresses, { ...options, maxConnections });
    this.#timeout = options.timeout;
    this.#pools = {
      plain: new PermitPool(maxConnections),
      wait: new PermitPool(Infinity),
      lock: new PermitPool(MAX_CONNECTIONS),
    };
    this.#permitsMax = Math.ceil(maxConnections / 4);
    this.#budget = new RetryBudget(FEW_ATTEMPTS * Math.max(maxConnections, MAX_CONNECTIONS));
  }

  get closed(): AbortSignal {
    return this.#closed.signal;
  }

  /** Aborts all calls except lock releases. */
  stop(): void {
    this.#closed.abort(new InvalidError("closed", "the client is closed; create a new one"));
  }

  timeout(options: CallOptions): number {
    return options.timeout ?? this.#timeout ?? DEFAULT_TIMEOUT_MS;
  }

  async send<Json>(call: Call, options: SendOptions): Promise<NodeResponse<Json> & { node: Node }> {
    const [outcome] = (await this.#request([call], options)) as [CallOutcome<Json>];
    if ("error" in outcome) throw outcome.error;
    return outcome;
  }

  /** Sends gets, puts or deletes in batches. Returns an outcome for each, and never throws. */
  async sendMany<Json>(calls: Call[], options: SendOptions): Promise<CallOutcome<Json>[]> {
    const timed = { began: now(), ...options };
    const outcomes: Promise<CallOutcome[]>[] = [];
    const running = new Set<Promise<unknown>>();
    let runningBytes = 0;
    for (const { batch, bytes } of this.#batcher.split(calls)) {
      // On a slow link, concurrent batches could all time out where each alone would not.
      const fits = () => running.size < CONCURRENT_BATCHES && runningBytes + bytes <= this.#batcher.window;
      while (running.size > 0 && !fits()) await Promise.race(running);
      const began = now();
      const sent: Promise<CallOutcome[]> = this.#request(batch, timed).finally(() => {
        this.#batcher.adapt(bytes, now() - began, this.timeout(options));
        running.delete(sent);
        runningBytes -= bytes;
      });
      outcomes.push(sent);
      running.add(sent);
      runningBytes += bytes;
    }
    return (await Promise.all(outcomes)).flat() as CallOutcome<Json>[];
  }

  async #request(calls: Call[], options: SendOptions): Promise<CallOutcome[]> {
    const pending = calls.map((call) => new Operation(call));
    const { began = now(), traffic = calls[0]?.waitMs === undefined ? "plain" : "wait" } = options;
    const signals = traffic === "lock" ? [] : [options.signal, this.closed];
    const timeout = this.timeout(options);
    const isExplicit = (options.timeout ?? this.#timeout) !== undefined;
    const isBatch = calls.length > 1;
    const isFollowUp = !isBatch && options.began !== undefined && calls[0]?.method !== "GET";
    const permits = Math.min(Math.ceil(calls.length / OPERATIONS_PER_PERMIT), this.#permitsMax);
    const pool = this.#pools[traffic];
    try {
      throwIfAborted(signals);
      let deadline = await pool.acquire({ began, timeout, isExplicit, permits, isFollowUp }, signals);
      if (traffic === "wait" && !isExplicit) deadline = began + OUTAGE_MAX_MS;
      const tried = new Set<Node>();
      const run: RetryState = {
        pending,
        isBatch,
        isExplicit,
        traffic,
        signals,
        timeout,
        deadline,
        tried,
        rejecting: new Set(),
        round: 0,
      };
      await this.#retry(run).finally(() => pool.release(permits));
    } catch (error) {
      for (const operation of pending) operation.fail(error);
    }
    return pending.map((operation) => operation.outcome as CallOutcome);
  }

  async #retry(run: RetryState): Promise<void> {
    while (run.pending.length > 0) {
      const node = await this.#chooseNode(run);
      if (!node) break;
      const began = now();
      const { respondedAt } = node;
      const part = run.pending.slice(0, run.partSize);
      const results = await this.#attempt(run, part, node);
      results.forEach((result, at) => part[at]?.record(result, node, this.nodes.opIds));
      run.deadline += Math.min(now() - began, run.pending[0]?.call.waitMs ?? 0);
      const failed = part.filter((operation) => !operation.outcome);
      run.pending = [...run.pending.slice(part.length), ...failed];
      if (failed.length < part.length) {
        extendDeadline(run);
        // The response to a hedge does not show that this node has recovered.
        if (node.respondedAt > respondedAt) node.avoidUntil = undefined;
        this.#budget.deposit();
        this.#pools[run.traffic].recordResponse(now() - began);
      }
      // A node may be isolated if it has rejected a request that another node then served at once.
      if (failed.length === 0 && !run.rejecting.has(node)) {
        for (const other of run.rejecting) this.nodes.avoid(other);
      }
      throwIfAborted(run.signals);
      const failures = failed.map((operation) => operation.failures.get(node.url) as Failure);
      // Values that exceeded the response size limit do not count as a failure of the node.
      const isFull = (failure: Failure) => failure.limit === "batch_answer_bytes";
      run.lastFailure = failures.length < results.length && failures.every(isFull) ? undefined : failures[0];
      if (!run.lastFailure) continue;
      this.nodes.recordFailure(node, run.traffic, run.lastFailure);
      if (concernsRequest(run.lastFailure) && !run.lastFailure.limit) run.rejecting.add(node);
      run.tried.add(node);
      if (part.length > 1 && now() - began > run.timeout / FEW_ATTEMPTS / 2) {
        run.partSize = Math.max(Math.floor(part.length / SPLIT_PARTS), 1);
        for (const operation of failed) operation.limitedFailures = 0;
        extendDeadline(run);
      }
      const failuresMax = Math.max(FEW_ATTEMPTS, this.nodes.usable().filter(({ isSeed }) => isSeed).length);
      failPending(run, ({ limitedFailures }) => limitedFailures >= failuresMax);
    }
    failPending(run, () => true);
  }

  /** Waits until a node may be tried. Returns undefined if the request should fail instead. */
  async #chooseNode(run: RetryState): Promise<Node | undefined> {
    const { traffic, tried, signals, timeout } = run;
    const isEligible = (node: Node) => !tried.has(node) && node.pausedFor(traffic) === 0;
    // Start no attempt in the last tenth of the timeout: an interrupted write has an unknown outcome.
    const left = () => run.deadline - timeout / 10 - now();
    for (;;) {
      this.nodes.throwIfSitesDiffer();
      if (!this.nodes.usable().some(isEligible) && left() > 0) {
        const longest = Math.max(this.nodes.latencies.probeTimeout(), PROBE_TIMEOUT_MIN);
        await this.nodes.probe(Math.min(longest, left() / 4), signals, tried);
      }
      if ((run.lastFailure || run.partSize) && left() < 0) return undefined;
      const usable = this.nodes.usable();
      const node = usable.find(isEligible);
      if (node && this.#chargeRetry(run, node)) return node;
      // The retry budget is empty. Wait for it only after transient failures and unknown outcomes.
      if (node) failPending(run, ({ limitedFailures, maybeApplied }) => limitedFailures > 0 && !maybeApplied);
      failPending(run, ({ failures }) => usable.every(({ url }) => failures.get(url)?.retry === "elsewhere"));
      if (run.pending.length === 0) return undefined;
      // A limit of one key pauses no node, but this call must still wait.
      const own = run.lastFailure && concernsRequest(run.lastFailure) ? (run.lastFailure.retryAfter ?? 0) : 0;
      const retryAfter = Math.max(own, Math.min(...usable.map((one) => one.pausedFor(traffic))));
      // Add jitter to `Retry-After`, so that rejected calls do not all retry at the same time.
      const pause = retryAfter * (1 + Math.random() / 4) + backoff(++run.round);
      if (pause > left()) {
        for (const { url, pauses } of usable) {
          const failure = pauses[traffic]?.failure;
          if (failure && !run.lastFailure) for (const { failures } of run.pending) failures.set(url, failure);
        }
        return undefined;
      }
      await sleep(pause, signals);
      tried.clear();
    }
  }

  /** Charges a retry to the budget. Waits and locks are exempt, so that a burst cannot make them fail. */
  #chargeRetry({ lastFailure, traffic }: RetryState, node: Node): boolean {
    if (!lastFailure || traffic !== "plain") return true;
    // A retry adds no load after a failed connect, or when failing over to a healthy node.
    const isFree =
      lastFailure.error.code === "unreachable" &&
      (!lastFailure.maybeApplied || node.avoidUntil === undefined);
    return isFree || this.#budget.withdraw();
  }

  async #attempt(run: RetryState, pending: Operation[], node: Node): Promise<(NodeResponse | Failure)[]> {
    const { signals } = run;
    const first = pending[0] as Operation;
    // Only this call tests whether a failed node has recovered. Other calls keep avoiding it.
    if (node.avoidUntil !== undefined) this.nodes.avoid(node);
    // Limit each attempt to leave time for failover, but allow more in a slow cluster: retries add load.
    const usual = run.traffic === "plain" ? Math.min(3 * this.#pools.plain.latency, run.timeout * 0.6) : 0;
    const share = () => Math.max(run.timeout / Math.min(this.nodes.count(), FEW_ATTEMPTS), usual);
    const limit = () => Math.max(Math.min(run.deadline - now(), share()), 1);
    const needsTime = pending.some((operation) => operation.needsId);
    const left = () => Math.max(run.deadline - now(), 1);
    const unsent = await this.nodes.prepare(node, { needsTime, limit: limit(), limitMax: left(), signals });
    if (unsent) return pending.map(() => unsent);
    for (const operation of pending) operation.assignId(this.nodes.opIds);
    const time = limit();
    // Give the node a shorter timeout, because only the node can confirm that nothing was applied.
    const encoded = run.isBatch ? encodeBatch(pending, time * 0.8) : encodeSingle(first, time * 0.8);
    const { waitMs } = first.call;
    const call = run.isBatch ? undefined : first.call;
    const watchdog = waitMs === undefined ? new Watchdog(this.nodes, node, encoded, call) : undefined;
    const wait = waitMs ?? 0;
    const outlastsCall = first.call.isPage || (!run.isExplicit && run.traffic !== "lock");
    const more = { limitMax: wait + Math.max(left(), time), outlastsCall, isDivisible: pending.length > 1 };
    const reply = await this.nodes.exchange(node, encoded.request, wait + time, signals, watchdog, more);
    const results = "error" in reply ? pending.map(() => reply) : encoded.decode(reply);
    if (!results.some((result) => "error" in result)) watchdog?.recordSuccess();
    return results;
  }
}

function extendDeadline(run: RetryState): void {
  if (!run.isExplicit) run.deadline = now() + run.timeout;
}

function failPending(run: RetryState, shouldFail: (operation: Operation) => boolean): void {
  for (const operation of run.pending.filter(shouldFail)) operation.fail(combineFailures(operation.failures));
  run.pending = run.pending.filter((operation) => !operation.outcome);
}

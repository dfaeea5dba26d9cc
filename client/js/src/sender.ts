// Takes a request through the queue, and to one node after the other, until it is answered or out of time.

import { InvalidError } from "./errors.js";
import { batch, chunks, single } from "./formats.js";
import { type Lane, type Node, Nodes } from "./nodes.js";
import { type Answer, type Call, Operation, type Outcome } from "./operation.js";
import { Pool } from "./pool.js";
import { backoff, type Failure, RetryBudget, summary } from "./retry.js";
import { now, type Signals, sleep, throwIfAborted } from "./time.js";
import { IS_NODE } from "./transport.js";
import type { CallOptions, ClientOptions } from "./types.js";

export interface How extends CallOptions {
  /** When the call began, if this is not its first request. */
  began?: number;
  lane?: Lane;
}

/** A request that has its place in a pool. */
interface Run {
  pending: Operation[];
  isBatch: boolean;
  /** Once the batch is split: how many operations an attempt carries. */
  partSize?: number;
  /** The caller has chosen the timeout. Otherwise, it begins anew when a batch gets further or is split. */
  isFixed: boolean;
  lane: Lane;
  signals: Signals;
  timeout: number;
  deadline: number;
  /** The nodes that have failed since the last backoff. */
  tried: Set<Node>;
  round: number;
  last?: Failure;
}

const TIMEOUT = 10_000;
/** Without an explicit timeout, waits and feeds outlast an outage of so many milliseconds. */
const OUTAGE = 60_000;
const MAX_CONNECTIONS = 32;
/** A browser has six connections to a host. In its own queue, a write could time out as unknown. */
const BROWSER_CONNECTIONS = 4;
const FEW = 3;
const PROBE_TIMEOUT = 2_000;
const OPERATIONS_PER_PLACE = 16;
/** A batch takes at most a quarter of the pool, so one call of many keys leaves room for others. */
const BATCHES_AT_ONCE = 3;
/** A batch that times out is split into so many parts: the size of its answer is not known beforehand. */
const PARTS = 8;

export class Sender {
  readonly nodes: Nodes;
  readonly #closed = new AbortController();
  readonly #timeout: number | undefined;
  readonly #pools: Record<Lane, Pool>;
  readonly #placesMax: number;
  readonly #budget: RetryBudget;

  constructor(addresses: unknown[], options: ClientOptions) {
    const { maxConnections = IS_NODE ? MAX_CONNECTIONS : BROWSER_CONNECTIONS } = options;
    this.nodes = new Nodes(addresses, { ...options, maxConnections });
    this.#timeout = options.timeout;
    this.#pools = {
      plain: new Pool(maxConnections),
      wait: new Pool(Infinity),
      lock: new Pool(MAX_CONNECTIONS),
    };
    this.#placesMax = Math.ceil(maxConnections / 4);
    this.#budget = new RetryBudget(FEW * Math.max(maxConnections, MAX_CONNECTIONS));
  }

  get closed(): AbortSignal {
    return this.#closed.signal;
  }

  /** Aborts all calls, except those that give locks back. */
  stop(): void {
    this.#closed.abort(new InvalidError("closed", "the client is closed; create a new one"));
  }

  timeout(options: CallOptions): number {
    return options.timeout ?? this.#timeout ?? TIMEOUT;
  }

  async send<Json>(call: Call, how: How): Promise<Answer<Json> & { node: Node }> {
    const [outcome] = (await this.#request([call], how)) as [Outcome<Json>];
    if ("error" in outcome) throw outcome.error;
    return outcome;
  }

  /** Sends gets, puts or deletes in batches. Returns an outcome for each, and never throws. */
  async sendMany<Json>(calls: Call[], how: How): Promise<Outcome<Json>[]> {
    const unsent = chunks(calls).entries();
    const timed = { began: now(), ...how };
    const outcomes: Outcome[][] = [];
    const work = async () => {
      for (const [at, chunk] of unsent) outcomes[at] = await this.#request(chunk, timed);
    };
    await Promise.all(Array.from({ length: BATCHES_AT_ONCE }, work));
    return outcomes.flat() as Outcome<Json>[];
  }

  async #request(calls: Call[], how: How): Promise<Outcome[]> {
    const pending = calls.map((call) => new Operation(call));
    const { began = now(), lane = calls[0]?.waits === undefined ? "plain" : "wait" } = how;
    const signals = lane === "lock" ? [] : [how.signal, this.closed];
    const timeout = this.timeout(how);
    const isFixed = (how.timeout ?? this.#timeout) !== undefined;
    const isBatch = calls.length > 1;
    const isFollowUp = !isBatch && how.began !== undefined && calls[0]?.method !== "GET";
    const places = Math.min(Math.ceil(calls.length / OPERATIONS_PER_PLACE), this.#placesMax);
    const pool = this.#pools[lane];
    try {
      throwIfAborted(signals);
      let deadline = await pool.enter({ began, timeout, isFixed, places, isFollowUp }, signals);
      if (lane === "wait" && !isFixed) deadline = began + OUTAGE;
      const tried = new Set<Node>();
      const run: Run = { pending, isBatch, isFixed, lane, signals, timeout, deadline, tried, round: 0 };
      await this.#retry(run).finally(() => pool.leave(places));
    } catch (error) {
      for (const operation of pending) operation.fail(error);
    }
    return pending.map((operation) => operation.outcome as Outcome);
  }

  async #retry(run: Run): Promise<void> {
    while (run.pending.length > 0) {
      const node = await this.#choose(run);
      if (!node) break;
      const began = now();
      const part = run.pending.slice(0, run.partSize);
      const results = await this.#attempt(run, part, node);
      results.forEach((result, at) => part[at]?.record(result, node, this.nodes.ids));
      run.deadline += Math.min(now() - began, run.pending[0]?.call.waits ?? 0);
      const failed = part.filter((operation) => !operation.outcome);
      run.pending = [...run.pending.slice(part.length), ...failed];
      if (failed.length < part.length) {
        extend(run);
        node.avoidUntil = undefined;
        this.#budget.earn();
        this.#pools[run.lane].answered(now() - began);
      }
      throwIfAborted(run.signals);
      const failures = failed.map((operation) => operation.failures.get(node.url) as Failure);
      // Values that did not fit into the answer are no fault of the node.
      const isFull = (failure: Failure) => failure.limit === "batch_answer_bytes";
      run.last = failures.length < results.length && failures.every(isFull) ? undefined : failures[0];
      if (!run.last) continue;
      this.nodes.failed(node, run.lane, run.last);
      run.tried.add(node);
      if (part.length > 1 && now() - began > run.timeout / FEW / 2) {
        run.partSize = Math.max(Math.floor(part.length / PARTS), 1);
        for (const operation of failed) operation.few = 0;
        extend(run);
      }
      const fewMax = Math.max(FEW, this.nodes.usable().filter(({ isGiven }) => isGiven).length);
      giveUp(run, ({ few }) => few >= fewMax);
    }
    giveUp(run, () => true);
  }

  /** Waits until some node may be asked. Returns undefined if the request should give up. */
  async #choose(run: Run): Promise<Node | undefined> {
    const { lane, tried, signals, timeout } = run;
    const isOpen = (node: Node) => !tried.has(node) && node.pausedFor(lane) === 0;
    // An attempt that the deadline interrupts would turn "not applied" into "unknown".
    const left = () => run.deadline - timeout / 10 - now();
    for (;;) {
      this.nodes.throwIfSitesDiffer();
      if (!this.nodes.usable().some(isOpen) && left() > 0) {
        await this.nodes.probe(Math.min(PROBE_TIMEOUT, left() / 4), signals, tried);
      }
      if ((run.last || run.partSize) && left() < 0) return undefined;
      const usable = this.nodes.usable();
      const node = usable.find(isOpen);
      if (node && this.#mayAsk(run, node)) return node;
      // Without a token, only a failure that is likely to pass is worth waiting for one.
      if (node) giveUp(run, ({ few, doubt }) => few > 0 && !doubt);
      giveUp(run, ({ failures }) => usable.every(({ url }) => failures.get(url)?.retry === "elsewhere"));
      if (run.pending.length === 0) return undefined;
      const asked = Math.min(...usable.map((one) => one.pausedFor(lane)));
      // Jitter on top of `Retry-After` keeps the refused calls from returning together.
      const pause = asked * (1 + Math.random() / 4) + backoff(++run.round);
      if (pause > left()) {
        for (const { url, pauses } of usable) {
          const failure = pauses[lane]?.failure;
          if (failure && !run.last) for (const { failures } of run.pending) failures.set(url, failure);
        }
        return undefined;
      }
      await sleep(pause, signals);
      tried.clear();
    }
  }

  /** Charges a retry to the budget. Waits and locks are exempt: a burst of calls must not end them. */
  #mayAsk({ last, lane }: Run, node: Node): boolean {
    if (!last || lane !== "plain") return true;
    // Neither a refused connection nor the move from a dead node to a healthy one adds load.
    const isFree = last.error.code === "unreachable" && (!last.doubt || node.avoidUntil === undefined);
    return isFree || this.#budget.spend();
  }

  async #attempt(run: Run, pending: Operation[], node: Node): Promise<(Answer | Failure)[]> {
    const { signals } = run;
    const first = pending[0] as Operation;
    // One call finds out whether a node has recovered, while the others keep away.
    if (node.avoidUntil !== undefined) this.nodes.avoid(node);
    // A silent node must leave time for others. But in a slow cluster, a second attempt only adds load.
    const usual = run.lane === "plain" ? Math.min(3 * this.#pools.plain.latency, run.timeout * 0.6) : 0;
    const share = () => Math.max(run.timeout / Math.min(this.nodes.count(), FEW), usual);
    const limit = () => Math.max(Math.min(run.deadline - now(), share()), 1);
    const needsTime = pending.some((operation) => operation.needsId);
    const unsent = await this.nodes.prepare(node, { needsTime, limit: limit(), signals });
    if (unsent) return pending.map(() => unsent);
    for (const operation of pending) operation.date(this.nodes.ids);
    const time = limit();
    // The node gives up first, because only it can say that nothing was applied.
    const { request, decode } = run.isBatch ? batch(pending, time * 0.8) : single(first, time * 0.8);
    const reply = await this.nodes.exchange(node, request, time + (first.call.waits ?? 0), signals);
    return "error" in reply ? pending.map(() => reply) : decode(reply);
  }
}

function extend(run: Run): void {
  if (!run.isFixed) run.deadline = now() + run.timeout;
}

function giveUp(run: Run, isHopeless: (operation: Operation) => boolean): void {
  for (const operation of run.pending.filter(isHopeless)) operation.fail(summary(operation.failures));
  run.pending = run.pending.filter((operation) => !operation.outcome);
}

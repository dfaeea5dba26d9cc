// What the client knows about one node: its address, its health, and the pauses that it has asked for.

import type { Failure } from "./retry.js";
import { SingleFlight } from "./time.js";
import type { Reply } from "./transport.js";

/** Each traffic class has its own pool, so that none can starve another. */
export type TrafficClass = "plain" | "wait" | "lock";

export class Node {
  /** Whether this discovered node has passed a probe, and has been reachable since. */
  isProbed = false;
  /** Undefined while the node is healthy. */
  avoidUntil: number | undefined;
  slowUntil = 0;
  respondedAt = -Infinity;
  wroteAt = -Infinity;
  nextProbe = 0;
  ignoredProbeAt = -Infinity;
  /** `Retry-After` pauses by traffic class: a node at its limit of waiters may still serve plain calls. */
  readonly pauses: { [L in TrafficClass]?: { until: number; failure: Failure } } = {};
  readonly discovery = new SingleFlight<Reply | Failure>();

  constructor(
    readonly url: string,
    readonly isSeed: boolean,
  ) {}

  pausedFor(traffic: TrafficClass): number {
    return Math.max((this.pauses[traffic]?.until ?? 0) - performance.now(), 0);
  }
}

// The state of one read or write across all its attempts, whether sent alone or in a batch.
//
// All attempts of a write share one operation id. Once an attempt may have been applied, a later rejection
// cannot turn the result into "not applied", unless the node marks the rejection as definite.

import { UnknownOutcomeError } from "./errors.js";
import { timestampOf, type OpIdAllocator } from "./op-ids.js";
import type { Node } from "./node.js";
import type { Failure } from "./retry.js";
import type { Query } from "./wire.js";

export interface Call {
  /** Any method but GET is a write. */
  method: "GET" | "PUT" | "POST" | "DELETE";
  path: string;
  /** A field that the response must have, to detect a proxy's own 200. If unset, status 204 is expected. */
  expect?: string;
  query?: Query;
  headers?: Record<string, string | undefined>;
  body?: Uint8Array<ArrayBuffer>;
  /** How long the node may wait for a change, in addition to the timeout. */
  waitMs?: number;
  /** Set for a page of a listing or a feed, whose size the caller does not choose. */
  isPage?: boolean;
  /** The id of an earlier call, which this one repeats. */
  opId?: string;
  /** Set if the write depends on a read. The caller cannot resend it, so errors omit the operation id. */
  unrepeatable?: boolean;
  /** When the value expires, in Unix milliseconds of cluster time. Overrides `ttl`. */
  expiresAt?: number;
  /** Called when the write leaves the queue and gets its id. */
  onIdAssigned?: () => void;
}

export interface NodeResponse<Json = unknown> {
  /** Undefined only for the statuses 204 and 304. */
  json: Json;
  etag?: string;
  /** Whether the cluster itself retried the write. */
  resent: boolean;
}

export type CallOutcome<Json = unknown> = (NodeResponse<Json> & { node: Node }) | { error: unknown };

export class Operation {
  outcome: CallOutcome | undefined;
  opId: string | undefined;
  /** The milliseconds until `expiresAt`. Fixed for all attempts with the same operation id. */
  ttl: number | undefined;
  /** Whether any attempt may have been applied. */
  maybeApplied: boolean;
  /** The last failure at each address. */
  readonly failures = new Map<string, Failure>();
  /** The number of failures that permit only a limited number of retries. */
  limitedFailures = 0;
  readonly #allocatesId: boolean;

  constructor(readonly call: Call) {
    this.opId = call.opId;
    this.maybeApplied = call.opId !== undefined;
    this.#allocatesId = call.expect === "op_id" && call.opId === undefined;
  }

  get needsId(): boolean {
    return this.#allocatesId && this.opId === undefined;
  }

  /** The `retry` parameter. Without it, a node treats a recently created id as a first attempt. */
  get retryFlag(): true | undefined {
    return (this.maybeApplied && this.opId !== undefined) || undefined;
  }

  assignId(opIds: OpIdAllocator): void {
    if (!this.needsId) return;
    this.opId = opIds.allocate();
    const { expiresAt, onIdAssigned } = this.call;
    // Use at least 1 ms, because a TTL of zero means no expiry.
    if (expiresAt !== undefined) this.ttl = Math.max(expiresAt - (timestampOf(this.opId) || Date.now()), 1);
    onIdAssigned?.();
  }

  /** Records the result of an attempt. Sets `outcome` if no further attempt can change it. */
  record(result: NodeResponse | Failure, node: Node, opIds: OpIdAllocator): void {
    const isSettled = "error" in result ? /^(conflict|not_found)$/.test(result.error.code) : !result.resent;
    if (this.#allocatesId && this.opId && !this.maybeApplied && isSettled) opIds.release(this.opId);
    if (!("error" in result)) {
      this.outcome = { ...result, node };
      return;
    }
    this.failures.set(node.url, result);
    this.maybeApplied =
      (this.maybeApplied || (this.call.method !== "GET" && result.maybeApplied)) && !result.definite;
    // If no attempt can have been applied, an id with a future or missing timestamp may be replaced.
    const mayReplaceId = this.#allocatesId && !this.maybeApplied;
    const isFutureId = mayReplaceId && result.limit === "future_date";
    if (isFutureId || (mayReplaceId && this.opId && timestampOf(this.opId) === 0)) this.opId = undefined;
    // Feeds and waiters keep retrying through a loss of quorum, until their timeout.
    if (isFutureId || (result.retry === "few" && this.call.waitMs === undefined)) this.limitedFailures++;
    if (isFutureId || result.retry !== "never") return;
    // The key no longer remembers the operation id, so no retry can determine the outcome.
    if (result.maybeApplied) this.opId = undefined;
    this.fail(result.error);
  }

  fail(error: unknown): void {
    const opId = this.call.unrepeatable ? undefined : this.opId;
    this.outcome ??= { error: this.maybeApplied ? new UnknownOutcomeError(opId, error) : error };
  }
}

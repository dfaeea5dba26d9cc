// One read or write through all its attempts, whether it travels alone or in a batch.
//
// A write has one operation id for all attempts. Once an attempt may have been applied, no later refusal
// can turn the result into "not applied", unless the node calls it definite.

import { UnknownOutcomeError } from "./errors.js";
import { dateOf, type Ids } from "./ids.js";
import type { Node } from "./nodes.js";
import type { Failure } from "./retry.js";
import type { Query } from "./wire.js";

export interface Call {
  /** Any method but GET is a write. */
  method: "GET" | "PUT" | "POST" | "DELETE";
  path: string;
  /** A field of the answer, so that a proxy's 200 cannot pass for it. Without one, the answer is 204. */
  expect?: string;
  query?: Query;
  headers?: Record<string, string | undefined>;
  body?: Uint8Array<ArrayBuffer>;
  /** How long the node may wait for a change, beyond the timeout. */
  waits?: number;
  /** The id of an earlier call, which this one repeats. */
  opId?: string;
  /** The write follows a read. The caller could not send it again, so its error names no operation id. */
  unrepeatable?: boolean;
  /** When the value expires, by the cluster's time. It replaces `ttl`. */
  expiresAt?: number;
  /** Called when the write leaves the queue and gets its id. */
  onDated?: () => void;
}

export interface Answer<Json = unknown> {
  /** Undefined only for the statuses 204 and 304. */
  json: Json;
  text: string;
  etag?: string;
  /** Nodes have made several attempts of the write. */
  resent: boolean;
}

export type Outcome<Json = unknown> = (Answer<Json> & { node: Node }) | { error: unknown };

export class Operation {
  outcome: Outcome | undefined;
  opId: string | undefined;
  /** What is left until `expiresAt`. All attempts with one id send the same. */
  ttl: number | undefined;
  /** Some attempt may have been applied. */
  doubt: boolean;
  /** The last failure at each address. */
  readonly failures = new Map<string, Failure>();
  /** The failures that are retried only a few times. */
  few = 0;
  readonly #makesId: boolean;

  constructor(readonly call: Call) {
    this.opId = call.opId;
    this.doubt = call.opId !== undefined;
    this.#makesId = call.expect === "op_id" && call.opId === undefined;
  }

  get needsId(): boolean {
    return this.#makesId && this.opId === undefined;
  }

  /** Without this mark, a node takes an id with a recent date for a first attempt. */
  get retryMark(): true | undefined {
    return (this.doubt && this.opId !== undefined) || undefined;
  }

  date(ids: Ids): void {
    if (!this.needsId) return;
    this.opId = ids.begin();
    const { expiresAt, onDated } = this.call;
    // A ttl of zero would mean "for ever".
    if (expiresAt !== undefined) this.ttl = Math.max(expiresAt - (dateOf(this.opId) || Date.now()), 1);
    onDated?.();
  }

  /** Takes the result of an attempt. Sets `outcome` if no other attempt can change it. */
  record(result: Answer | Failure, node: Node, ids: Ids): void {
    const isSettled = "error" in result ? /^(conflict|not_found)$/.test(result.error.code) : !result.resent;
    if (this.#makesId && this.opId && !this.doubt && isSettled) ids.end(this.opId);
    if (!("error" in result)) {
      this.outcome = { ...result, node };
      return;
    }
    this.failures.set(node.url, result);
    this.doubt = (this.doubt || (this.call.method !== "GET" && result.doubt)) && !result.definite;
    // While nothing can have been applied, the write may take an id with a better date.
    const mayRedate = this.#makesId && !this.doubt;
    const isEarly = mayRedate && result.limit === "future_date";
    if (isEarly || (mayRedate && this.opId && dateOf(this.opId) === 0)) this.opId = undefined;
    // Feeds and waiters outlast a missing quorum until their timeout.
    if (isEarly || (result.retry === "few" && this.call.waits === undefined)) this.few++;
    if (isEarly || result.retry !== "never") return;
    // The key has forgotten the id, so that no repetition can learn the outcome.
    if (result.doubt) this.opId = undefined;
    this.fail(result.error);
  }

  fail(error: unknown): void {
    const opId = this.call.unrepeatable ? undefined : this.opId;
    this.outcome ??= { error: this.doubt ? new UnknownOutcomeError(opId, error) : error };
  }
}

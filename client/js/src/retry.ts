// Classifies a failed attempt: whether it may have been applied, and whether to retry it.

import * as errors from "./errors.js";
import { BadAnswerError, QuorateError, TlsError, UnavailableError } from "./errors.js";
import { type Reply, rootCauses } from "./transport.js";
import { parse } from "./wire.js";

export interface Failure {
  error: QuorateError;
  /** The attempt may have been applied. */
  maybeApplied: boolean;
  /** No attempt was applied, and none will be. */
  definite?: boolean;
  /** The name of the resource limit that the node reached. */
  limit?: string;
  /** The retry policy: never, only on other nodes, a few times, or until the deadline. */
  retry: "never" | "elsewhere" | "few" | "always";
  /** The node's `Retry-After`, in milliseconds. */
  retryAfter?: number;
}

export interface ErrorJson {
  code: string;
  message: string;
  cause?: string;
  problem?: string;
  advice?: string;
  limit?: string;
  definite?: boolean;
}

const CODES = new Map<string, [typeof QuorateError, Failure["retry"]]>([
  ["unknown_outcome", [UnavailableError, "always"]],
  ["overloaded", [UnavailableError, "always"]],
  ["stale", [UnavailableError, "always"]],
  ["index_building", [UnavailableError, "always"]],
  ["unavailable", [UnavailableError, "few"]],
  ["internal", [QuorateError, "few"]],
  ["resync", [QuorateError, "never"]],
  ["conflict", [errors.ConflictError, "never"]],
  ["too_many_siblings", [errors.ConflictError, "never"]],
  ["counter_full", [errors.ConflictError, "never"]],
  ["op_id_reused", [errors.ConflictError, "never"]],
  ["denied", [errors.DeniedError, "never"]],
  ["not_found", [errors.NotFoundError, "never"]],
  ["unknown_bucket", [errors.NotFoundError, "never"]],
  ["unknown_index", [errors.NotFoundError, "never"]],
  ["invalid_argument", [errors.InvalidError, "never"]],
  ["bad_context", [errors.InvalidError, "never"]],
  ["wrong_site", [errors.InvalidError, "elsewhere"]],
]);
/** Codes of failures in the handshake. Other failures of TLS may come after the request was sent. */
const HANDSHAKE_ERRORS =
  /CERT|^UNABLE_TO_|^INVALID_(CA|PURPOSE)$|WRONG_VERSION_NUMBER|PACKET_LENGTH_TOO_LONG/;
/** The limits that concern one key, or its replicas. */
const REQUEST_LIMITS = ["key_queue", "disk_full", "clock_skew", "bucket_dropped", "future_date"];
const RETRY_AFTER_MAX = 60_000;

/** Returns a delay in milliseconds: exponential backoff with full jitter, to spread out many clients. */
export const backoff = (round: number) => Math.random() * Math.min(10 * 2 ** round, 1_000);

const TOKENS_PER_RESPONSE = 0.2;
const TOKENS_PER_SECOND = 10;

/** A token bucket. Each retry takes a token; responses and time refill it. */
export class RetryBudget {
  readonly #capacity: number;
  #tokens: number;
  #filledAt = performance.now();

  constructor(capacity: number) {
    this.#capacity = this.#tokens = capacity;
  }

  deposit(): void {
    this.#tokens += TOKENS_PER_RESPONSE;
  }

  withdraw(): boolean {
    const elapsed = performance.now() - this.#filledAt;
    this.#filledAt += elapsed;
    this.#tokens = Math.min(this.#tokens + (elapsed / 1_000) * TOKENS_PER_SECOND, this.#capacity);
    if (this.#tokens < 1) return false;
    this.#tokens--;
    return true;
  }
}

/** Classifies a node's JSON error. Returns undefined if it has no known error code. */
export function classifyError(json: ErrorJson | undefined): Failure | undefined {
  const known = json && CODES.get(json.code);
  if (!known) return undefined;
  const { code, message, limit, definite, cause: causeCode, problem = message, advice } = json;
  const [ErrorClass, retry] = known;
  const maybeApplied = code === "unknown_outcome";
  const withoutOutcome = advice ? `${problem}. ${advice}` : problem;
  const error = new ErrorClass(maybeApplied ? "unavailable" : code, message, { causeCode, withoutOutcome });
  return {
    error,
    maybeApplied,
    definite,
    limit,
    retry: maybeApplied && limit !== undefined ? "never" : retry,
  };
}

/** True if a healthy node may report this failure, because of the request's key, index or quorum. */
export function concernsRequest({ error, limit }: Failure): boolean {
  if (limit) return REQUEST_LIMITS.includes(limit);
  return ["unavailable", "stale", "index_building", "internal"].includes(error.code);
}

/** Classifies an HTTP reply that is not the expected response. */
export function classifyReply(reply: Reply): Failure {
  const { status, text } = reply;
  const retryAfter = retryAfterOf(reply.header("retry-after") ?? "");
  const failure = status >= 400 ? classifyError(parse(text)?.error) : undefined;
  // Honour `Retry-After` only for overload. Other rejections concern one key or index, not the node.
  if (failure) return failure.error.code === "overloaded" ? { ...failure, retryAfter } : failure;
  const problem = `status ${status} with ${JSON.stringify(text.slice(0, 80))} is not a Quorate response`;
  const error = new BadAnswerError("bad_answer", `${problem}; check the address, and any proxy on the way`);
  // A 4xx status means that the proxy rejected the request. Otherwise, it may have forwarded it.
  const maybeApplied = status < 400 || status >= 500;
  const isTransient = status >= 500 || status === 408 || status === 429;
  return { error, maybeApplied, retryAfter, retry: isTransient ? "always" : "elsewhere" };
}

function retryAfterOf(header: string): number | undefined {
  const ms = /^\d+$/.test(header) ? Number(header) * 1_000 : Date.parse(header) - Date.now();
  return ms > 0 ? Math.min(ms, RETRY_AFTER_MAX) : undefined;
}

/** Classifies an exception from the transport. */
export function classifyException(thrown: unknown, { mayBeSent }: { mayBeSent: boolean }): Failure {
  const causes = rootCauses(thrown);
  const why = causes.map((cause) => String(cause?.message).trim()).join(", ");
  if (causes.every((cause) => HANDSHAKE_ERRORS.test(cause?.code ?? "") || /wrong version number/.test(why))) {
    const advice = "pass the cluster's CA as the option ca, and use a host in the node's certificate";
    const error = new TlsError("tls", `TLS failed (${why}); ${advice}`, { cause: thrown });
    return { error, maybeApplied: false, retry: "elsewhere" };
  }
  const text = causes.some((cause) => cause?.syscall === "getaddrinfo") ? `DNS lookup failed (${why})` : why;
  const error = new UnavailableError("unreachable", text, { cause: thrown });
  return { error, maybeApplied: mayBeSent, retry: "always" };
}

export const noResponseError = (ms: number) => new Error(`no response in ${Math.round(ms)} ms`);

/** Combines the last failure of each node into one error, with the class of the most informative one. */
export function combineFailures(failures: Map<string, Failure>): QuorateError {
  const all = [...failures.values()].map((failure) => failure.error);
  const inSite = all.filter((error) => error.code !== "wrong_site");
  const reached = inSite.length > 0 ? inSite.filter((error) => error.code !== "unreachable") : all;
  const cause = reached.find((error) => error.constructor === UnavailableError) ?? reached[0];
  const list = (text: (error: Error) => string) =>
    [...failures].map(([url, failure]) => `\n  ${url}: ${text(failure.error)}`).join("");
  const title = cause
    ? "no node could serve the request:"
    : "no node responded; check the addresses and that the nodes are running:";
  const message = title + list((error) => error.message);
  const withoutOutcome = title + list(errors.withoutOutcome);
  if (!cause) return new UnavailableError("unavailable", message, { cause: all[0], withoutOutcome });
  const ErrorClass = cause.constructor as typeof QuorateError;
  const code = cause.code === "wrong_site" ? "invalid_argument" : cause.code;
  return new ErrorClass(code, message, { cause, causeCode: cause.causeCode, withoutOutcome });
}

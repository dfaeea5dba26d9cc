// Errors: what went wrong, and whether a write was applied.

interface ErrorDetails extends ErrorOptions {
  causeCode?: string | undefined;
  /** The problem and the advice, if the message also states an outcome. */
  withoutOutcome?: string;
}

const textsWithoutOutcome = new WeakMap<Error, string>();

/** Returns an error's message without its statement of whether the write was applied. */
export const withoutOutcome = (error: Error) => textsWithoutOutcome.get(error) ?? error.message;

/** The base of all errors of this client. Its message says what happened, and what to do. */
export class QuorateError extends Error {
  /** The error code, as in the HTTP API and the CLI (such as `unknown_bucket`), or a client-side code. */
  readonly code: string;
  /** `"no"`: this call certainly changed nothing. See {@link UnknownOutcomeError} and {@link BatchError}. */
  readonly applied: "no" | "maybe" | "partly" = "no";
  /** Why a node rejected the call, such as `read_quorum`, where `code` is not specific enough. */
  readonly causeCode?: string | undefined;

  constructor(code: string, message: string, options?: ErrorDetails) {
    super(message, options);
    this.name = new.target.name;
    this.code = code;
    this.causeCode = options?.causeCode;
    if (options?.withoutOutcome) textsWithoutOutcome.set(this, options.withoutOutcome);
  }
}

/** The write may have been applied, or may still be. `cause` is the last failure. */
export class UnknownOutcomeError extends QuorateError {
  override readonly applied = "maybe";
  /**
   * Retry the call with this as its option `opId`, within 15 minutes, and it is applied exactly once.
   * Undefined if the call cannot be retried safely, as after `update`: then read before you write again.
   */
  readonly opId: string | undefined;

  constructor(opId: string | undefined, cause: unknown) {
    const advice = opId ? `retry it with opId "${opId}"` : "read before you write again";
    // Omit the last attempt's "nothing was applied", because an earlier attempt may have been applied.
    const last = cause instanceof Error ? withoutOutcome(cause) : String(cause);
    const options = { cause, causeCode: cause instanceof QuorateError ? cause.causeCode : undefined };
    super("unknown_outcome", `the write may have been applied; ${advice}. Last failure: ${last}`, options);
    this.opId = opId;
  }
}

/**
 * Some keys of a call with many keys have failed. The others have succeeded, and are not undone.
 * `code` is `unknown_outcome` if any write has that outcome, and otherwise that of the first failure.
 */
export class BatchError<Result = unknown> extends QuorateError {
  /** `"maybe"` if any write has an unknown outcome; otherwise `"partly"` if any was applied. */
  override readonly applied: QuorateError["applied"];
  /** Each key's result or error, in input order. An `UnknownOutcomeError` has its own `opId`. */
  declare readonly results: (Result | QuorateError)[];

  constructor(results: (Result | QuorateError)[], { areWrites }: { areWrites: boolean }) {
    const failures = results.filter((result) => result instanceof QuorateError);
    const unknown = failures.filter(({ applied }) => applied === "maybe");
    const applied = areWrites ? results.length - failures.length : 0;
    const counts = `writes applied: ${applied}, with an unknown outcome: ${unknown.length}`;
    const outcome = applied + unknown.length > 0 ? counts : "nothing was applied";
    const cause = (unknown[0] ?? failures[0])!;
    const message =
      `${failures.length} of ${results.length} keys failed (${outcome}). This error's results has each ` +
      "key's result or error; repeat only those that failed. " +
      `Entry ${results.indexOf(cause)}: ${cause.message}`;
    super(cause.code, message, { cause, causeCode: cause.causeCode });
    this.applied = unknown.length > 0 ? "maybe" : applied > 0 ? "partly" : "no";
    // Not enumerable, so that logging the error does not print the values that were read.
    Object.defineProperty(this, "results", { value: results });
  }
}

/** No node, or too few replicas, could serve the request in time. Try again later. */
export class UnavailableError extends QuorateError {}

/** A condition failed, or the key's current state does not permit the write. */
export class ConflictError extends QuorateError {}

/** The token is missing or wrong, its role does not suffice, or the node does not know the host name. */
export class DeniedError extends QuorateError {}

/** There is no such bucket or index, or no value to renew. Reading a missing key is no error. */
export class NotFoundError extends QuorateError {}

/** The request is invalid, and would fail again. */
export class InvalidError extends QuorateError {}

/** The TLS handshake failed, or a node's certificate is not trusted. Nothing was sent. */
export class TlsError extends QuorateError {}

/** The response did not come from a node. For example, a proxy returned an HTML page. */
export class BadAnswerError extends QuorateError {}

/** A lock was not renewed in time, or somebody has changed its key. Another holder may have it. */
export class LockLostError extends QuorateError {}

/** Returns the error for an invalid argument. */
export const invalid = (why: string) =>
  new InvalidError("invalid_argument", `${why}; nothing was applied`, { withoutOutcome: why });

// The HTTP client of Quorate. The entry point is `Client`.

/// <reference types="node" preserve="true" />

export { Client } from "./client.js";
export {
  BadAnswerError,
  BatchError,
  ConflictError,
  DeniedError,
  InvalidError,
  LockLostError,
  NotFoundError,
  QuorateError,
  TlsError,
  UnavailableError,
  UnknownOutcomeError,
} from "./errors.js";
export { Decimal, type Json, type JsonObject } from "./json.js";
export type { Listing, Page } from "./listing.js";
export type { Lock } from "./lock.js";
export type * from "./types.js";
export { documentOf } from "./wire.js";

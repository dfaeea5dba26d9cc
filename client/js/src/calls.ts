// Builds the request of each operation from validated options.
//
// Keys go in the query string. In the path, a proxy could normalise dots and slashes into another route.

import { bytes } from "./bytes.js";
import * as check from "./validate.js";
import { ConflictError, invalid, UnknownOutcomeError } from "./errors.js";
import type { Call } from "./operation.js";
import type * as T from "./types.js";
import { duration } from "./wire.js";

/** The length of a long poll: below proxy timeouts. An unresponsive node is detected only after it. */
export const LONG_POLL_MS = 5_000;

/** How often a delete reads a key that is missing each time, but has a value when the delete arrives. */
export const DELETE_ROUNDS_MAX = 8;

/** A key in its bucket. */
export interface BucketKey {
  bucket: string;
  key: Uint8Array;
}

export function target(bucket: unknown, key: unknown): BucketKey {
  return { bucket: check.name(bucket, "a bucket's name"), key: check.key(key, "a key") };
}

export function pathOf(root: string, ...names: string[]): string {
  return [root, ...names.map((name) => check.name(name, "the name of a bucket or index"))].join("/");
}

export function read({ bucket, key }: BucketKey, { sort, r, pr, sites }: T.GetOptions): Call {
  return { method: "GET", path: `/kv/${bucket}`, query: { key, sort, r, pr, sites }, expect: "found" };
}

export function range(path: string, options: T.FindOptions & { key?: Uint8Array }): Call {
  const { key, eq, prefix, from, to, skipped, reverse, r } = options;
  return { method: "GET", path, query: { key, eq, prefix, from, to, skipped, reverse, r }, expect: "items" };
}

export function longPoll(call: Call, tag: string | undefined, waitMs = LONG_POLL_MS): Call {
  const query = { ...call.query, wait: duration(waitMs) };
  return { ...call, query, headers: { "if-none-match": tag || undefined }, waitMs };
}

export function put(target: BucketKey, value: unknown, options: T.PutOptions): Call {
  return { ...write(undefined, target, options), body: check.value(value, "a value") };
}

export function patch(target: BucketKey, fields: unknown, options: T.PatchOptions): Call {
  return { ...write("patch", target, options), body: check.patch(fields, "a patch") };
}

export function remove(target: BucketKey, options: T.DeleteOptions): Call {
  return write("delete", target, options);
}

/** Whether a delete must read first. The client reads once: a read per retry could delete a newer value. */
export function needsRead({ context, ifMatch, ifVersion }: T.DeleteOptions): boolean {
  return (context ?? ifMatch ?? ifVersion) === undefined;
}

export function removeSeen(target: BucketKey, options: T.DeleteOptions, seen: T.Got): Call {
  // For a strong key, a context would be a condition. Of a document, it would leave newer fields behind.
  const blind = write("delete", target, { ...options, blind: true });
  if (seen.version !== undefined) return blind;
  if (options.opId !== undefined)
    throw invalid("a delete with an opId needs the context of its first attempt");
  if (options.ifExists && seen.values.length === 0) {
    throw new ConflictError("conflict", "ifExists failed: the key has no value; nothing was applied");
  }
  const call = seen.siblings[0]?.isDocument ? blind : remove(target, { ...options, context: seen.context });
  return { ...call, unrepeatable: true };
}

/** Returns the error of a delete that could not be sent. If it is a retry, its outcome is still unknown. */
export function readFailure({ opId }: T.DeleteOptions, error: unknown): unknown {
  return opId === undefined ? error : new UnknownOutcomeError(opId, error);
}

/** Whether a key has got a value since the read of its delete found none. */
export function needsReadAgain({ unrepeatable, headers }: Call, result: unknown): boolean {
  const isConflict = result instanceof ConflictError && result.code === "conflict";
  return isConflict && unrepeatable === true && headers?.["x-quorate-context"] === "";
}

const EDIT = { "x-quorate-edit": "true" };

/** Builds the put of an update, keeping the newest sibling's content type and the latest expiry. */
export function replace(target: BucketKey, value: unknown, options: T.PutOptions, seen: T.Got): Call {
  const { siblings: old, context: ifMatch } = seen;
  const end = Math.max(...old.map((sibling) => Number(sibling.expiresAt ?? Infinity)));
  const ttl = options.ttl ?? (end === Infinity ? "never" : undefined);
  const expiresAt = options.ttl === undefined && Number.isFinite(end) ? end : undefined;
  const call = put(target, value, { contentType: old.at(-1)?.contentType, ...options, ttl, ifMatch });
  const keepsTtl = options.ttl === undefined && old.length > 0;
  const headers = { ...call.headers, ...EDIT, "x-quorate-keep-ttl": keepsTtl ? "true" : undefined };
  return { ...call, headers, expiresAt, unrepeatable: true };
}

/** Builds the write of an edit, given the text of the whole document. */
export function edit(target: BucketKey, text: string, options: T.EditOptions, seen: T.Got): Call {
  const { context, siblings, version } = seen;
  if (siblings.length === 0 && text === "{}") {
    // Unlike a put, a patch that only removes a field creates no document.
    const call = patch(target, { "": null }, { ...options, context });
    return { ...call, unrepeatable: true };
  }
  const typed = { ...options, contentType: siblings[0] ? siblings[0].contentType : "application/json" };
  if (version !== undefined) return replace(target, text, typed, seen);
  const call = put(target, text, { ...typed, context });
  return { ...call, headers: { ...call.headers, ...EDIT }, unrepeatable: true };
}

export function adminCall(method: "PUT" | "DELETE", path: string, json?: string): Call {
  if (json === undefined) return { method, path };
  return { method, path, body: bytes(json), headers: { "content-type": "application/json" }, expect: "name" };
}

/** Builds a write as a POST: nginx retries a PUT or DELETE elsewhere, making "not applied" unreliable. */
export function write(
  op: string | undefined,
  { bucket, key }: BucketKey,
  options: T.PutOptions & T.PatchOptions & { by?: number | bigint; blind?: true },
): Call {
  const { by, blind, sort, w, pw, sites, sloppy, opId, context, ifMatch, ifAbsent, ifVersion } = options;
  const conditions = [ifAbsent, ifMatch !== undefined, ifVersion !== undefined].filter(Boolean).length;
  if (conditions + Number(Boolean(context || options.ifExists)) > 1) {
    throw invalid("give only one of context, ifMatch, ifAbsent and ifVersion; or ifExists and context");
  }
  const ttl = duration(options.ttl);
  const resolve = options.resolve || undefined;
  return {
    method: "POST",
    path: `/kv/${bucket}`,
    query: { key, op, by, blind, sort, w, pw, sites, sloppy, ttl, resolve, if_version: ifVersion },
    headers: {
      "content-type": options.contentType || undefined,
      // Send even an empty context: it covers no version, which differs from sending no context.
      "x-quorate-context": conditions > 0 ? undefined : context,
      "if-match": ifMatch ? `"${ifMatch}"` : options.ifExists ? "*" : undefined,
      "if-none-match": ifAbsent || ifMatch === "" ? "*" : undefined,
    },
    opId,
    expect: "op_id",
  };
}

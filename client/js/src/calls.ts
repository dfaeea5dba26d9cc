// Builds the request of each operation from validated options.
//
// Keys go in the query string. In the path, a proxy could normalise dots and slashes into another route.

import { bytes } from "./bytes.js";
import * as check from "./validate.js";
import { invalid } from "./errors.js";
import type { Call } from "./operation.js";
import type * as T from "./types.js";
import { duration, type KeyJson } from "./wire.js";

/** The length of a long poll: below proxy timeouts. An unresponsive node is detected only after it. */
export const LONG_POLL_MS = 5_000;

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

export function removeSeen(target: BucketKey, options: T.DeleteOptions, seen: KeyJson): Call {
  // Delete a strong key unconditionally. In strong mode, a context would act as a condition.
  if (seen.version !== undefined) return write("delete", target, { ...options, blind: true });
  if (options.opId !== undefined)
    throw invalid("a delete with an opId needs the context of its first attempt");
  return { ...remove(target, { ...options, context: seen.context ?? "" }), unrepeatable: true };
}

/** Builds the put of an update, keeping the newest sibling's content type and the latest expiry. */
export function replace(target: BucketKey, value: unknown, options: T.PutOptions, old: T.Sibling[]): Call {
  const [newest] = [...old].sort((a, b) => Number(b.writtenAt) - Number(a.writtenAt));
  const end = Math.max(...old.map((sibling) => Number(sibling.expiresAt ?? Infinity)));
  const inherited = { contentType: newest?.contentType, ttl: end === Infinity ? 0 : undefined };
  const expiresAt = options.ttl === undefined && Number.isFinite(end) ? end : undefined;
  const call = put(target, value, { ...inherited, ...options, ttl: options.ttl ?? inherited.ttl });
  const keepsTtl = options.ttl === undefined && old.length > 0;
  const headers = { ...call.headers, "x-quorate-keep-ttl": keepsTtl ? "true" : undefined };
  return { ...call, headers, expiresAt, unrepeatable: true };
}

export function adminCall(method: "PUT" | "DELETE", path: string, json?: string): Call {
  if (json === undefined) return { method, path };
  return { method, path, body: bytes(json), headers: { "content-type": "application/json" }, expect: "name" };
}

/** Builds a write as a POST: nginx retries a PUT or DELETE elsewhere, making "not applied" unreliable. */
export function write(
  op: string | undefined,
  { bucket, key }: BucketKey,
  options: T.PutOptions & { by?: number | bigint; blind?: true },
): Call {
  const { by, blind, sort, w, pw, sites, sloppy, opId, context, ifMatch, ifAbsent, ifVersion } = options;
  if ([context, ifAbsent, ifMatch !== undefined, ifVersion !== undefined].filter(Boolean).length > 1) {
    throw invalid("give only one of context, ifMatch, ifAbsent and ifVersion");
  }
  const ttl = duration(options.ttl);
  const hasCondition = ifAbsent || (ifMatch ?? ifVersion) !== undefined;
  return {
    method: "POST",
    path: `/kv/${bucket}`,
    query: { key, op, by, blind, sort, w, pw, sites, sloppy, ttl, if_version: ifVersion },
    headers: {
      "content-type": options.contentType || undefined,
      // Send even an empty context: it covers no version, which differs from sending no context.
      "x-quorate-context": hasCondition ? undefined : context,
      "if-match": ifMatch ? `"${ifMatch}"` : undefined,
      "if-none-match": ifAbsent || ifMatch === "" ? "*" : undefined,
    },
    opId,
    expect: "op_id",
  };
}

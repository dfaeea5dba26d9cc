// Builds the request of each operation, from options that are checked already.
//
// A key is always a parameter. In the path, a proxy could resolve its dots and slashes to another route.

import { bytes } from "./bytes.js";
import * as check from "./check.js";
import { invalid } from "./errors.js";
import type { Call } from "./operation.js";
import type * as T from "./types.js";
import { duration, type KeyJson } from "./wire.js";

/** How long one request waits for a change: less than proxies allow. A silent node is noticed after it. */
export const WAIT = 5_000;

/** A key in its bucket. */
export interface Target {
  bucket: string;
  key: Uint8Array;
}

export function target(bucket: unknown, key: unknown): Target {
  return { bucket: check.name(bucket, "a bucket's name"), key: check.key(key, "a key") };
}

export function pathOf(root: string, ...names: string[]): string {
  return [root, ...names.map((name) => check.name(name, "the name of a bucket or index"))].join("/");
}

export function read({ bucket, key }: Target, { sort, r, pr, sites }: T.GetOptions): Call {
  return { method: "GET", path: `/kv/${bucket}`, query: { key, sort, r, pr, sites }, expect: "found" };
}

export function range(path: string, options: T.FindOptions & { key?: Uint8Array }): Call {
  const { key, eq, prefix, from, to, skipped, reverse, r } = options;
  return { method: "GET", path, query: { key, eq, prefix, from, to, skipped, reverse, r }, expect: "items" };
}

export function waiting(call: Call, tag: string | undefined, waits = WAIT): Call {
  const query = { ...call.query, wait: duration(waits) };
  return { ...call, query, headers: { "if-none-match": tag || undefined }, waits };
}

export function put(target: Target, value: unknown, options: T.PutOptions): Call {
  return { ...write(undefined, target, options), body: check.value(value, "a value") };
}

export function patch(target: Target, fields: unknown, options: T.PatchOptions): Call {
  return { ...write("patch", target, options), body: check.patch(fields, "a patch") };
}

export function remove(target: Target, options: T.DeleteOptions): Call {
  return write("delete", target, options);
}

/** The client reads before the delete, not the node: a retry that read again could delete a newer value. */
export function needsRead({ context, ifMatch, ifVersion }: T.DeleteOptions): boolean {
  return (context ?? ifMatch ?? ifVersion) === undefined;
}

export function removeSeen(target: Target, options: T.DeleteOptions, seen: KeyJson): Call {
  // A strong key is deleted whatever it holds; a context would be a condition there.
  if (seen.version !== undefined) return write("delete", target, { ...options, blind: true });
  if (options.opId !== undefined)
    throw invalid("a delete with an opId needs the context of its first attempt");
  return { ...remove(target, { ...options, context: seen.context ?? "" }), unrepeatable: true };
}

/** Returns the put of an update. It keeps the newest sibling's type, and the latest expiry. */
export function replace(target: Target, value: unknown, options: T.PutOptions, old: T.Sibling[]): Call {
  const [newest] = [...old].sort((a, b) => Number(b.writtenAt) - Number(a.writtenAt));
  const end = Math.max(...old.map((sibling) => Number(sibling.expiresAt ?? Infinity)));
  const kept = { contentType: newest?.contentType, ttl: end === Infinity ? 0 : undefined };
  const expiresAt = options.ttl === undefined && Number.isFinite(end) ? end : undefined;
  const call = put(target, value, { ...kept, ...options, ttl: options.ttl ?? kept.ttl });
  const keepsTtl = options.ttl === undefined && old.length > 0;
  const headers = { ...call.headers, "x-quorate-keep-ttl": keepsTtl ? "true" : undefined };
  return { ...call, headers, expiresAt, unrepeatable: true };
}

export function manage(method: "PUT" | "DELETE", path: string, json?: string): Call {
  if (json === undefined) return { method, path };
  return { method, path, body: bytes(json), headers: { "content-type": "application/json" }, expect: "name" };
}

/** Each write is a POST. nginx repeats a PUT or DELETE on another node, whose "not applied" is then false. */
export function write(
  op: string | undefined,
  { bucket, key }: Target,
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
      // Even an empty context is sent: it has seen nothing, which is not the same as giving none.
      "x-quorate-context": hasCondition ? undefined : context,
      "if-match": ifMatch ? `"${ifMatch}"` : undefined,
      "if-none-match": ifAbsent || ifMatch === "" ? "*" : undefined,
    },
    opId,
    expect: "op_id",
  };
}

// Translates between JavaScript's values and the URLs and JSON of a node.

import { bytes, fromBase64, hex } from "./bytes.js";
import { invalid } from "./errors.js";
import { decode as decodeJson, isPlain, type JsonObject, sourceTexts } from "./json.js";
import type { Bucket, BucketSettings, Bytes, Got, Item, Name, Ttl, Written } from "./types.js";

/** Query parameters. Undefined ones are left out. */
export type Query = Record<string, Bytes | number | bigint | boolean | undefined>;

type BytesJson<Field extends string> = { [F in Field | `${Field}_base64`]?: string };

interface SiblingJson extends BytesJson<"value"> {
  op_id: string;
  written_at: string;
  expires_at?: string;
  content_type?: string;
  omitted_conflicts?: number;
}

export interface KeyJson extends BytesJson<"key" | "sort"> {
  siblings: SiblingJson[];
  context?: string | null;
  conflicts?: Got["conflicts"];
  // A `number` suffices: the largest versions are near the Unix time in microseconds, below 2^53.
  version?: number;
}

export interface WrittenJson extends KeyJson {
  durable_on: string[];
  values_omitted?: true;
  /** The sum after an increment. */
  value?: number | bigint | string;
  op_id: string;
}

export interface FeedJson {
  changes: KeyJson[];
  cursor: string;
  snapshot_ends: boolean;
  stalled?: true;
  current: boolean;
  silent: string[];
}

export function parse(text: string) {
  try {
    // Only conflicts and sums are unquoted application numbers, which need the lossless decoder.
    return /"conflicts":|"value":\s*-?\d/.test(text) ? decodeJson(text) : JSON.parse(text);
  } catch {
    return undefined;
  }
}

const escapeByte = (byte: number) => String.fromCharCode(byte).replace(/[^\w.~-]/, `%${hex(byte, 2)}`);
const escape = (given: Bytes) => Array.from(bytes(given), escapeByte).join("");

export function queryString(query: Query): string {
  const pairs = Object.entries(query).flatMap(([name, value]) =>
    value === undefined ? [] : `${name}=${escape(typeof value === "object" ? value : String(value))}`,
  );
  return pairs.length > 0 ? `?${pairs.join("&")}` : "";
}

/** Formats a duration. Rounds up, so that a short TTL does not become zero. */
export const duration = (ms: Ttl | undefined) => (typeof ms === "number" ? `${Math.ceil(ms)}ms` : ms);

function decode(text: string | undefined, base64: string | undefined): Buffer {
  return base64 === undefined ? bytes(text ?? "") : fromBase64(base64);
}

export function parseName(json: KeyJson): Name {
  return { key: decode(json.key, json.key_base64), sort: decode(json.sort, json.sort_base64) };
}

export function parseGot(json: KeyJson): Got {
  const siblings = json.siblings
    .filter((sibling) => (sibling.value ?? sibling.value_base64) !== undefined)
    .map((sibling) => ({
      value: decode(sibling.value, sibling.value_base64),
      contentType: sibling.content_type,
      writtenAt: new Date(sibling.written_at),
      expiresAt: sibling.expires_at === undefined ? undefined : new Date(sibling.expires_at),
      // A merged value has an all-zero operation id, and is either a document or a counter's sum.
      isDocument: /^0+$/.test(sibling.op_id) && sibling.value?.startsWith("{") === true,
    }));
  const values = siblings.map((sibling) => sibling.value);
  const { context, version, conflicts = {} } = json;
  const omittedConflicts = json.siblings[0]?.omitted_conflicts ?? 0;
  return { values, siblings, context: context ?? "", version, conflicts, omittedConflicts };
}

/**
 * Returns the value of a read as a new object, or undefined if there is none. Unlike `JSON.parse`, it rounds
 * no number: see `Json`. Throws `InvalidError` unless the key holds one JSON object. `Shape` is not checked.
 */
export function documentOf<Shape extends object = JsonObject>({ values }: Got): Shape | undefined {
  if (values.length === 0) return undefined;
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(values[0]);
    const document = decodeJson(text);
    if (values.length === 1 && isPlain(document)) {
      sourceTexts.set(document, text.trim());
      return document as Shape;
    }
  } catch (error) {
    // Invalid UTF-8 throws a TypeError. With lossy decoding, an edit could store the altered text.
    if (!(error instanceof SyntaxError || error instanceof TypeError)) throw error;
  }
  throw invalid("the key does not hold one JSON object; read its values");
}

export const parseItem = (json: KeyJson): Item => ({ ...parseName(json), ...parseGot(json) });

export function parseWritten(json: WrittenJson): Written {
  const siblings = json.siblings.filter((sibling) => sibling.op_id !== json.op_id);
  const others = parseGot({ siblings }).values;
  const context = json.context ?? "";
  const { version, values_omitted: valuesOmitted = false } = json;
  return { context, others, valuesOmitted, version, durableOn: json.durable_on, opId: json.op_id };
}

export function settingsJson({ ttl, feed, ...rest }: BucketSettings): string {
  const snake = (name: string) => name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
  const fields = Object.entries(rest).map(([name, value]) => [snake(name), value]);
  return JSON.stringify({
    ...Object.fromEntries(fields),
    ttl_ms: ttl === "never" ? 0 : ttl && Math.ceil(ttl),
    feed_ms: feed && Math.ceil(feed),
  });
}

export function parseBucket(json: object): Bucket {
  const camel = (name: string) => name.replace(/_ms$/, "").replace(/_(.)/g, (_, c) => c.toUpperCase());
  const fields = Object.entries(json).map(([name, value]) => [camel(name), value]);
  return { sorted: false, feed: 0, ...Object.fromEntries(fields) };
}

// JSON with lossless numbers, and the merge patch (RFC 7396) between two documents.

import { invalid } from "./errors.js";

/** A number with a fraction or an exponent that a `number` would round. It is serialised as `digits`. */
export class Decimal {
  constructor(readonly digits: string) {
    if (typeof digits !== "string" || !/^-?(0|[1-9]\d*)(\.\d+)?(e[+-]?\d+)?$/i.test(digits)) {
      throw invalid('a Decimal takes a JSON number as a string, such as "1.10"');
    }
    Object.freeze(this);
  }

  /** Always throws, because arithmetic would silently round the number. */
  valueOf(): never {
    throw new TypeError(`${this.digits} does not fit a number; to round it, use Number(decimal.digits)`);
  }

  toString(): string {
    return this.digits;
  }
}

/** A value in a document. An integer from 2^53 on is a `bigint`. */
export type Json = null | boolean | number | bigint | Decimal | string | Json[] | JsonObject;
export type JsonObject = { [name: string]: Json };

/** Stops the recursion on a circular value. Far above the nesting depth that a node accepts. */
const DEPTH_MAX = 100;

/** Whether the value is a plain object, even one from another realm with its own `Object.prototype`. */
export const isPlain = (given: unknown): given is Record<string, unknown> =>
  typeof given === "object" &&
  given !== null &&
  Object.getPrototypeOf(Object.getPrototypeOf(given) ?? given) === null;

function numberOf(digits: string): number | bigint | Decimal {
  const number = Number(digits);
  if (/^-?\d+$/.test(digits)) return Number.isSafeInteger(number) ? number : BigInt(digits);
  const significant = (text: string) => /[1-9](\d*[1-9])?/.exec(text.replace(/\.|e.*/gi, ""))?.[0];
  return significant(String(number)) === significant(digits) ? number : new Decimal(digits);
}

/** Throws `SyntaxError`, as `JSON.parse` does. */
export function decode(text: string, parse = numberOf): Json {
  const revive = (_: string, value: unknown, context?: { source: string }) =>
    typeof value === "number" ? parse(context!.source) : value;
  return JSON.parse(text, revive);
}

/** Decodes each number as a `Decimal`, which preserves its source text. */
export const decodeVerbatim = (text: string) => decode(text, (digits) => new Decimal(digits));

/** Returns `edited` with each unchanged number restored to its source text in `verbatim`. */
export function restoreNumberText(edited: unknown, verbatim: unknown): unknown {
  if (verbatim instanceof Decimal) return Object.is(edited, numberOf(verbatim.digits)) ? verbatim : edited;
  if (Array.isArray(edited) && Array.isArray(verbatim)) {
    return edited.map((one, at) => restoreNumberText(one, verbatim[at]));
  }
  if (!isPlain(edited) || !isPlain(verbatim)) return edited;
  return Object.fromEntries(
    Object.entries(edited).map(([name, one]) => [name, restoreNumberText(one, verbatim[name])]),
  );
}

/** Encodes JSON. Rejects values that `JSON.stringify` would drop or turn into a field-removing `null`. */
export function encode(value: unknown, path: string[] = []): string {
  if (path.length > DEPTH_MAX) throw invalid(`/${path[0]} is nested too deeply, or contains itself`);
  if (typeof value === "bigint" || value instanceof Decimal) return String(value);
  if (value === null || ["string", "boolean"].includes(typeof value) || Number.isFinite(value)) {
    return JSON.stringify(value);
  }
  if (Array.isArray(value)) return `[${Array.from(value, (one, at) => encode(one, [...path, String(at)]))}]`;
  if (isPlain(value)) {
    const field = (name: string) => `${JSON.stringify(name)}:${encode(value[name], [...path, name])}`;
    return `{${Object.keys(value).map(field)}}`;
  }
  const what = value === undefined || typeof value === "number" ? value : value.constructor?.name;
  throw invalid(`JSON cannot hold the ${what} at /${path.join("/")}; convert it, or leave it out`);
}

/** True if `patch` would remove a field that is `null` in `edited`. */
export function setsNull(patch: unknown, edited: unknown): boolean {
  if (!isPlain(patch) || !isPlain(edited)) return patch === null;
  const fields = Object.entries(edited);
  return fields.some(([name, one]) => Object.hasOwn(patch, name) && setsNull(patch[name], one));
}

/** True if `part` is the document itself, or one of its nested objects. */
export const contains = (document: unknown, part: object): boolean =>
  document === part || (isPlain(document) && Object.values(document).some((one) => contains(one, part)));

/** Returns the patch that names only the fields that differ. */
export function diff(old: object, edited: object, path: string[] = []): object {
  // Use maps instead of objects, because a field may be named `__proto__`.
  const before = new Map(Object.entries(old));
  const patch = new Map<string, unknown>(Object.keys(old).map((name) => [name, null]));
  for (const [name, value] of Object.entries(edited)) {
    const oldValue = before.get(name);
    const fieldPath = [...path, name];
    patch.delete(name);
    if (isPlain(oldValue) && isPlain(value)) {
      const inner = diff(oldValue, value, fieldPath);
      if (Object.keys(inner).length > 0) patch.set(name, inner);
    } else if (oldValue === undefined || encode(oldValue, fieldPath) !== encode(value, fieldPath)) {
      patch.set(name, value);
    }
  }
  return Object.fromEntries(patch);
}

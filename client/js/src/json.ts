// JSON with lossless numbers.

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

  toJSON(): unknown {
    return (JSON as JSON & { rawJSON(text: string): unknown }).rawJSON(this.digits);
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
export function decode(text: string): Json {
  const revive = (_: string, value: unknown, context?: { source: string }) =>
    typeof value === "number" ? numberOf(context!.source) : value;
  return JSON.parse(text, revive);
}

/** The text that each result of `documentOf` was decoded from. */
export const sourceTexts = new WeakMap<object, string>();

/** Whether a number would be written as an integer, although its last digits may have been rounded. */
export const isRoundedInteger = (value: unknown) =>
  typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER && Math.abs(value) < 1e21;

/** Splits the text of a valid JSON object or array into the texts of its fields or elements. */
function partsOf(text: string): Map<string, string> {
  const parts = new Map<string, string>();
  let [depth, start] = [0, 1];
  let name: string | undefined;
  for (const { 0: token, index } of text.matchAll(/"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\]:,]/g)) {
    if (depth === 1 && ":,]}".includes(token)) {
      const part = text.slice(start, index).trim();
      if (token === ":") name = JSON.parse(part);
      else if (part) parts.set(name ?? String(parts.size), part);
      start = index + 1;
    }
    depth += Number("{[".includes(token)) - Number("]}".includes(token));
  }
  return parts;
}

/**
 * Encodes JSON. Rejects values that `JSON.stringify` would drop, round, or turn into a field-removing `null`.
 * Whatever is as in the JSON text `stored` keeps that text, by which a node tells what has changed.
 */
export function encode(
  value: unknown,
  stored = sourceTexts.get(value as object),
  path: string[] = [],
): string {
  if (path.length > DEPTH_MAX) throw invalid(`/${path[0]} is nested too deeply, or contains itself`);
  const isArray = Array.isArray(value);
  if (isArray || isPlain(value)) {
    const old = stored?.startsWith(isArray ? "[" : "{") ? partsOf(stored) : undefined;
    const entries = Object.entries(isArray ? Array.from(value) : value);
    const parts = entries.map(([name, one]) => [name, encode(one, old?.get(name), [...path, name])] as const);
    if (old?.size === parts.length && parts.every(([name, text]) => old.get(name) === text)) return stored!;
    if (isArray) return `[${parts.map(([, text]) => text)}]`;
    return `{${parts.map(([name, text]) => `${JSON.stringify(name)}:${text}`)}}`;
  }
  if (stored !== undefined && !/^[[{]/.test(stored) && Object.is(value, decode(stored))) return stored;
  if (typeof value === "bigint" || value instanceof Decimal) return String(value);
  if (isRoundedInteger(value)) {
    throw invalid(`the number at /${path.join("/")} may have lost digits; pass a bigint or a Decimal`);
  }
  if (value === null || ["string", "boolean"].includes(typeof value) || Number.isFinite(value)) {
    return JSON.stringify(value);
  }
  const what = value === undefined || typeof value === "number" ? value : value.constructor?.name;
  throw invalid(`JSON cannot hold the ${what} at /${path.join("/")}; convert it, or leave it out`);
}

/** Returns the objects in a JSON value at all levels, including the value itself. */
export function objectsIn(value: unknown): object[] {
  if (isPlain(value)) return [value, ...Object.values(value).flatMap(objectsIn)];
  return Array.isArray(value) ? value.flatMap(objectsIn) : [];
}

// Validates arguments before anything is sent, because plain JavaScript callers have no type checks.
//
// A mistake must never widen a request, so a condition or filter may be omitted, but not set to undefined.
// The compiler ensures that each table names exactly the options of its type.

import { type Binary, bytes, isBytes } from "./bytes.js";
import { invalid } from "./errors.js";
import { encode, isPlain, isRoundedInteger } from "./json.js";
import type * as T from "./types.js";

/** Validates an argument and returns it, as a copy if it is mutable. Throws `InvalidError`. */
type Rule<Checked = unknown> = (given: unknown, name: string) => Checked;
export type Rules<Options> = { [Name in keyof Options]-?: Rule };
/** A method's trailing options, as a rest parameter so that extra arguments can be detected. */
export type OptionsArg<Options> = [options?: Options];

const DAY_MS = 86_400_000;

function rule<Checked>(expected: string, isValid: (given: unknown) => boolean): Rule<Checked> {
  return (given, name) => {
    if (isValid(given)) return given as Checked;
    // Never print a string argument: it may be a misplaced access token or value.
    const isShown = given === null || ["undefined", "number", "boolean"].includes(typeof given);
    throw invalid(`${name} must be ${expected}, not ${isShown ? given : `this ${typeof given}`}`);
  };
}

function optional(inner: Rule): Rule {
  return (given, name) => (given === undefined ? undefined : inner(given, name));
}

const text = (expected: string, pattern: RegExp) =>
  rule<string>(expected, (given) => typeof given === "string" && pattern.test(given));
const isBetween = (given: unknown, min: number, max = Number.MAX_SAFE_INTEGER) =>
  typeof given === "number" && given >= min && given <= max;
const integer = (min: number, max?: number) =>
  rule(
    `a whole number from ${min}${max ? ` to ${max}` : ""}`,
    (given) => Number.isInteger(given) && isBetween(given, min, max),
  );
const oneOf = (...choices: unknown[]) => rule(choices.join(" or "), (given) => choices.includes(given));
const textOrBytes = rule<T.Bytes>("a string or a Uint8Array", isBytes);

function sizedBytes(min: number, max: number): Rule<Binary> {
  return (given, name) => {
    const copy = bytes(textOrBytes(given, name));
    if (isBetween(copy.length, min, max)) return copy;
    throw invalid(`${name} must have ${min} to ${max} bytes, not ${copy.length}`);
  };
}

function numberOr(other: Rule): Rule {
  return (given, name) => {
    if (isRoundedInteger(given)) throw invalid(`${name} may have lost digits; pass a bigint or a string`);
    return Number.isFinite(given) || typeof given === "bigint" ? given : other(given, name);
  };
}

/** Bucket and index names appear in the path, where proxies resolve `.` and `..`, and `_batch` is a route. */
export const name = text("1 to 64 letters, digits, '.', '_' or '-'", /^(?!\.\.?$|_batch$)[\w.-]{1,64}$/);
export const key = sizedBytes(1, 4_096);
export const sort = sizedBytes(0, 4_096);
/** A node closes the connection on a larger value, which would look like a lost response. */
export const value = sizedBytes(0, 4 << 20);
const duration = rule<number>("a non-negative number of milliseconds", (given) => isBetween(given, 0));
export const ttl = rule<T.Ttl>(
  'a number of milliseconds above 0, or "never"',
  (given) => given === "never" || (given !== 0 && isBetween(given, 0)),
);
export const callback = rule("a function", (given) => typeof given === "function");
export const addend = rule<number | bigint>(
  "a whole number below 2^53, or a bigint of 64 bits",
  (given) => Number.isSafeInteger(given) || (typeof given === "bigint" && BigInt.asIntN(64, given) === given),
);
export const list = rule<Iterable<unknown>>(
  "an array, or another iterable",
  (given) => !isBytes(given) && !(given instanceof String) && Symbol.iterator in Object(given),
);
const plainObject = rule<object>("a plain object", isPlain);
export const patch: Rule<Binary> = (given, name) =>
  value(isBytes(given) ? given : encode(plainObject(given, name)), name);
const flag = oneOf(true, false);
const replicas = optional(integer(0, 255));
const opaque = text("the string from an earlier response", /^[!-~]*$/);
const timeout = optional(rule("above 0 ms, and at most a day", (ms) => ms !== 0 && isBetween(ms, 0, DAY_MS)));

/** Returns a checked copy of an object, without its undefined fields. */
export function fields<Options>(given: Options, rules: Rules<NoInfer<Options>>, label: string): Options {
  const copy: Record<string, unknown> = {};
  for (const [field, content] of Object.entries(plainObject(given, label))) {
    if (!Object.hasOwn(rules, field)) {
      throw invalid(`${JSON.stringify(field)} is unknown in ${label}; use ${Object.keys(rules).join(", ")}`);
    }
    const checked = rules[field as keyof Options](content, field);
    if (checked !== undefined) copy[field] = checked;
  }
  return copy as Options;
}

export function options<Options>(last: OptionsArg<Options>, rules: Rules<NoInfer<Options>>): Options {
  if (last.length > 1) throw invalid("there are too many arguments; pass all options in one object");
  const [given = {} as Options] = last;
  return fields(given, rules, "the options");
}

export const token = text("a token from `quorate tls token`", /^\s*[!-~]+\s*$/);
const isPem = (given: unknown) => isBytes(given) && String(bytes(given)).includes("-BEGIN CERTIFICATE-");

export const CLIENT: Rules<T.ClientOptions> = {
  token,
  timeout,
  ca: optional(rule("the content of a PEM file", isPem)),
  fetch: optional(callback),
  maxConnections: optional(integer(1)),
  site: optional(name),
  discover: optional(flag),
  shuffle: optional(flag),
  plaintext: optional(flag),
};
const signal = optional(rule("an AbortSignal", (given) => given instanceof AbortSignal));
export const CALL: Rules<T.CallOptions> = { timeout, signal };

const sites = optional(rule('a number or "all"', (given) => given === "all" || Number.isInteger(given)));
const opId = optional(text("the opId of an error", /^(-?[0-9a-f]){32}$/i));
const contentType = optional(text("up to 255 printable ASCII characters", /^[ -~]{0,255}$/));
const QUORUM = { ...CALL, sites, w: replicas, pw: replicas, sloppy: optional(flag) };
const CONDITIONS = { ifMatch: opaque, ifExists: flag, ifVersion: integer(0) };
/** An undefined context, as in a loop's first put, counts as empty, so it cannot overwrite a strong key. */
const contextOrEmpty: Rule = (given = "", name) => opaque(given, name);
const PUT_PER_KEY = { ...CONDITIONS, sort, opId, context: contextOrEmpty, ifAbsent: flag };
const PATCH_PER_KEY = { ...PUT_PER_KEY, context: opaque, resolve: flag };
const DELETE_PER_KEY = { ...CONDITIONS, opId, context: opaque };

export const GET_MANY: Rules<T.GetManyOptions> = { ...CALL, sites, r: replicas, pr: replicas };
export const PUT_MANY: Rules<T.PutManyOptions> = { ...QUORUM, ttl, contentType };
export const PATCH_MANY: Rules<T.PatchManyOptions> = { ...QUORUM, ttl };
export const DELETE_MANY: Rules<T.DeleteManyOptions> = { ...QUORUM, r: replicas };
export const GET_ENTRY: Rules<T.GetEntry> = { key, sort };
export const PUT_ENTRY: Rules<T.PutEntry> = { key, value, ...PUT_PER_KEY, ttl, contentType };
export const PATCH_ENTRY: Rules<T.PatchEntry> = { key, value: patch, ...PATCH_PER_KEY, ttl };
export const DELETE_ENTRY: Rules<T.DeleteEntry> = { key, sort, ...DELETE_PER_KEY };

export const GET: Rules<T.GetOptions> = { ...GET_MANY, sort };
export const PUT: Rules<T.PutOptions> = { ...PUT_MANY, ...PUT_PER_KEY };
export const PATCH: Rules<T.PatchOptions> = { ...PATCH_MANY, ...PATCH_PER_KEY };
export const EDIT: Rules<T.EditOptions> = { ...GET, ...PATCH_MANY };
export const REMOVE: Rules<T.RemoveOptions> = { ...DELETE_MANY, ...DELETE_PER_KEY };
export const DELETE: Rules<T.DeleteOptions> = { ...REMOVE, sort };
export const UPDATE: Rules<T.UpdateOptions> = { ...GET, ...PUT_MANY };
export const WRITE: Rules<T.WriteOptions> = { ...QUORUM, sort, opId };
export const ADD: Rules<T.AddOptions> = { ...QUORUM, opId, ttl };
export const CHANGE: Rules<T.ChangeOptions> = { ...ADD, sort, ifExists: flag };
export const WAIT: Rules<T.WaitOptions> = { ...GET, unless: optional(opaque) };

export const LIST: Rules<T.ListOptions> = {
  ...CALL,
  prefix: sort,
  limit: integer(0),
  cursor: optional(opaque),
};
export const RANGE: Rules<T.RangeOptions> = {
  ...LIST,
  from: sort,
  // Must not be empty: that should match nothing, but a node would treat it as unbounded.
  to: key,
  reverse: optional(flag),
  r: replicas,
};
export const WAIT_ITEMS: Rules<T.WaitItemsOptions> = { ...RANGE, unless: optional(opaque) };
export const FIND: Rules<T.FindOptions> = {
  ...RANGE,
  eq: numberOr(value),
  from: numberOr(sort),
  to: numberOr(key),
  skipped: flag,
};
export const FEED: Rules<T.FeedOptions> = {
  ...CALL,
  cursor: optional(opaque),
  fromNow: optional(flag),
  untilCurrent: optional(flag),
  part: text('a string such as "1/4"', /^\d+\/\d+$/),
  limit: optional(integer(1)),
};
export const LOCK: Rules<T.LockOptions> = {
  ...CALL,
  lease: optional(rule("from 1,000 ms to a day", (given) => isBetween(given, 1_000, DAY_MS))),
  holder: optional(value),
  wait: duration,
};

export const BUCKET: Rules<T.BucketSettings> = {
  mode: oneOf("siblings", "document", "lww", "counter", "strong"),
  sorted: flag,
  ttl,
  feed: duration,
  placement: name,
  n: replicas,
  r: replicas,
  w: replicas,
  pr: replicas,
  pw: replicas,
  sloppy: flag,
  valueBytesMax: integer(0),
  siblingsWarn: integer(0),
  siblingsMax: integer(0),
};
export const pointer = text('a JSON pointer, such as "/email"', /^(\/|$)/);
export const INDEX: Rules<T.IndexSettings> = { pointer, kind: optional(oneOf("text", "number")) };

// Gets, puts, patches and deletes of many keys. All entries are checked before the first one is sent.

import { isBytes, toBase64 } from "./bytes.js";
import * as calls from "./calls.js";
import * as check from "./validate.js";
import { invalid, QuorateError } from "./errors.js";
import type { Call, CallOutcome } from "./operation.js";
import type { Sender } from "./sender.js";
import { now } from "./time.js";
import type * as T from "./types.js";
import { parseGot, type KeyJson, type WrittenJson, parseWritten } from "./wire.js";

export async function getMany(sender: Sender, bucket: string, keys: unknown, options: T.GetManyOptions) {
  const entries = entriesOf<T.GetEntry>(bucket, keys, check.GET_ENTRY);
  const reads = entries.map((entry) => calls.read(entry, { ...options, ...entry }));
  const outcomes = await sender.sendMany<KeyJson>(reads, options);
  options.signal?.throwIfAborted();
  return outcomes.map((outcome) => resultOf(outcome, parseGot));
}

export function putMany(sender: Sender, bucket: string, given: unknown, options: T.PutManyOptions) {
  const entries = distinct(entriesOf<T.PutEntry>(bucket, fromPairs(given), check.PUT_ENTRY));
  const puts = entries.map((entry) => calls.put(entry, entry.value, { ...options, ...entry }));
  return writeAll(sender, puts, options);
}

export function patchMany(sender: Sender, bucket: string, given: unknown, options: T.PatchManyOptions) {
  const entries = distinct(entriesOf<T.PatchEntry>(bucket, fromPairs(given), check.PATCH_ENTRY));
  const patches = entries.map((entry) => calls.patch(entry, entry.value, { ...options, ...entry }));
  return writeAll(sender, patches, options);
}

export async function deleteMany(
  sender: Sender,
  bucket: string,
  keys: unknown,
  options: T.DeleteManyOptions,
) {
  const own = distinct(entriesOf<T.DeleteEntry>(bucket, keys, check.DELETE_ENTRY));
  const entries = own.map((entry) => ({ ...options, ...entry }));
  const deletes = new Map<object, Call>(entries.map((entry) => [entry, calls.remove(entry, entry)]));
  const outcomes = new Map<object, CallOutcome<WrittenJson>>();
  const sendOptions = { ...options, began: now() };

  const unread = entries.filter(calls.needsRead);
  const reads = unread.map((entry) => calls.read(entry, entry));
  const seen = await sender.sendMany<KeyJson>(reads, sendOptions);
  options.signal?.throwIfAborted();
  for (const [at, entry] of unread.entries()) {
    const read = seen[at]!;
    if ("error" in read) {
      deletes.delete(entry);
      outcomes.set(entry, read);
    } else {
      deletes.set(entry, calls.removeSeen(entry, entry, read.json));
    }
  }

  const written = await sender.sendMany<WrittenJson>([...deletes.values()], sendOptions);
  [...deletes.keys()].forEach((entry, at) => outcomes.set(entry, written[at]!));
  return entries.map((entry) => resultOf(outcomes.get(entry)!, parseWritten));
}

async function writeAll(sender: Sender, writes: Call[], options: T.CallOptions) {
  options.signal?.throwIfAborted();
  return (await sender.sendMany<WrittenJson>(writes, options)).map((outcome) =>
    resultOf(outcome, parseWritten),
  );
}

function fromPairs(given: unknown): unknown[] {
  return Array.from(check.list(given, "the entries"), (entry) =>
    Array.isArray(entry) && entry.length === 2 ? { key: entry[0], value: entry[1] } : entry,
  );
}

function entriesOf<Entry extends T.GetEntry>(bucket: string, given: unknown, rules: check.Rules<Entry>) {
  check.name(bucket, "a bucket's name");
  return Array.from(check.list(given, "the keys"), (one, at) => {
    const entry = check.fields((isBytes(one) ? { key: one } : one) as Entry, rules, `entry ${at}`);
    return { ...entry, ...calls.target(bucket, entry.key) };
  });
}

function distinct<Entry extends T.GetEntry>(entries: Entry[]): Entry[] {
  const names = new Set<string>();
  for (const [at, { key, sort = "" }] of entries.entries()) {
    names.add(`${toBase64(key)} ${toBase64(sort)}`);
    if (names.size <= at) throw invalid(`entry ${at} repeats a key, but the writes of a call are unordered`);
  }
  return entries;
}

function resultOf<Json, Result>(
  outcome: CallOutcome<Json>,
  convert: (json: Json) => Result,
): Result | QuorateError {
  if (!("error" in outcome)) return convert(outcome.json);
  if (outcome.error instanceof QuorateError) return outcome.error;
  const message = "the call was aborted, and this write was not applied";
  return new QuorateError("aborted", message, { cause: outcome.error });
}

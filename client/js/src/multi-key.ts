// Gets, puts, patches and deletes of many keys. All entries are checked before the first one is sent.

import { isBytes, toBase64 } from "./bytes.js";
import * as calls from "./calls.js";
import * as check from "./validate.js";
import { BatchError, invalid, QuorateError } from "./errors.js";
import type { Call, CallOutcome } from "./operation.js";
import { backoff } from "./retry.js";
import type { Sender } from "./sender.js";
import { now, sleep } from "./time.js";
import type * as T from "./types.js";
import { parseGot, type KeyJson, type WrittenJson, parseWritten } from "./wire.js";

export async function getMany(sender: Sender, bucket: string, keys: unknown, options: T.GetManyOptions) {
  const entries = entriesOf<T.GetEntry>(bucket, keys, check.GET_ENTRY);
  const reads = entries.map((entry) => calls.read(entry, { ...options, ...entry }));
  const outcomes = await sender.sendMany<KeyJson>(reads, options);
  options.signal?.throwIfAborted();
  const results = outcomes.map((outcome) => resultOf(outcome, parseGot));
  return allOrThrow(results, { areWrites: false });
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
  const results = new Map<object, T.Written | QuorateError>();
  const sendOptions = { ...options, began: now() };
  options.signal?.throwIfAborted();
  let pending = entries;
  for (let round = 0; pending.length > 0 && round < calls.DELETE_ROUNDS_MAX; round++) {
    if (round > 0) await sleep(backoff(round), []);
    const deletes = new Map(pending.map((entry) => [entry, calls.remove(entry, entry)]));
    const unread = pending.filter(calls.needsRead);
    const reads = unread.map((entry) => calls.read(entry, entry));
    const seen = await sender.sendMany<KeyJson>(reads, sendOptions);
    for (const [at, entry] of unread.entries()) {
      try {
        const got = resultOf(seen[at]!, parseGot);
        if (got instanceof QuorateError) throw got;
        deletes.set(entry, calls.removeSeen(entry, entry, got));
      } catch (error) {
        deletes.delete(entry);
        results.set(entry, calls.readFailure(entry, error) as QuorateError);
      }
    }
    const written = await sender.sendMany<WrittenJson>([...deletes.values()], sendOptions);
    pending = [...deletes.keys()];
    pending.forEach((entry, at) => results.set(entry, resultOf(written[at]!, parseWritten)));
    pending = pending.filter((entry) => calls.needsReadAgain(deletes.get(entry)!, results.get(entry)));
  }
  const ordered = entries.map((entry) => results.get(entry)!);
  return allOrThrow(ordered, { areWrites: true });
}

async function writeAll(sender: Sender, writes: Call[], options: T.CallOptions) {
  options.signal?.throwIfAborted();
  const outcomes = await sender.sendMany<WrittenJson>(writes, options);
  const results = outcomes.map((outcome) => resultOf(outcome, parseWritten));
  return allOrThrow(results, { areWrites: true });
}

function allOrThrow<Result>(results: (Result | QuorateError)[], kind: { areWrites: boolean }): Result[] {
  if (results.some((result) => result instanceof QuorateError)) throw new BatchError(results, kind);
  return results as Result[];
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

/** A node sees only one batch at a time, so it cannot check a whole call. */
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

// Makes the calls of `cases.txt` in JavaScript: `driver.mjs TOKEN_FILE`.
// Each line of input is a call, and each line of output is its result, both as JSON.

import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import { BatchError, Client, ConflictError, documentOf, QuorateError } from "../../client/js/dist/index.js";

const TIMEOUT_MS = 180_000;
let db, pendingCall, lock, feed;

const camelCase = (name) => name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
const millis = (seconds) => (typeof seconds === "number" ? seconds * 1000 : seconds);

function optionsOf(args) {
  const options = {};
  for (const [name, value] of Object.entries(args.options)) {
    const isTime = ["lease", "timeout", "ttl"].includes(name);
    options[name === "again" ? "opId" : camelCase(name)] = isTime ? millis(value) : value;
  }
  return options;
}

function entryOf(args) {
  const [key, value] = args.words;
  return { key, ...(value === undefined ? {} : { value }), ...optionsOf(args) };
}

async function call(verb, args) {
  const { words } = args;
  const [bucket, key, last] = words;
  const options = optionsOf(args);
  switch (verb) {
    case "connect":
      db = new Client(words, { token: readFileSync(process.argv[2], "utf8"), ...options });
      feed = undefined;
      return;
    case "begin":
      pendingCall = call(words[0], { ...args, words: words.slice(1) }).catch((error) => error);
      return;
    case "finish":
      return pendingCall;
    case "lock":
      lock = await db.lock(bucket, key, options);
      return lock;
    case "lost":
      if (!lock.signal.aborted) await once(lock.signal, "abort");
      return;
    case "unlock":
      return lock.release();
    case "follow":
      feed ??= db.feed(bucket);
      for (;;) {
        const page = (await feed.next()).value;
        if (page.changes.some((change) => String(change.key) === key)) return;
      }
    case "items":
      return db.items(bucket, key, options).toArray();
    case "find":
      return db.find(bucket, key, last === undefined ? options : { eq: last, ...options }).toArray();
    case "increment":
      return db.increment(bucket, key, last ?? 1, options);
    case "counter":
      return { sum: String(await db.counter(bucket, key, options)) };
    case "put": {
      const count = /^v\*(\d+)$/.exec(last)?.[1];
      return db.put(bucket, key, count ? "v".repeat(count) : last, options);
    }
    case "tally":
      for (let round = 0; round < last; round++) await db.edit(bucket, key, (it) => (it.n = (it.n ?? 0) + 1));
      return;
    case "claim":
      for (let number = 0; number < last; number++) {
        await db.put(bucket, key + number, "v", { ifAbsent: true }).catch((error) => {
          if (!(error instanceof ConflictError)) throw error;
        });
      }
      return;
    case "renew":
      return db.renew(bucket, key, millis(last), options);
    case "update":
      return db.update(bucket, key, (values) => values.map(String).sort().join("") + last, options);
    case "edit":
      return db.edit(bucket, key, (document) => (document[last] = words[3]), options);
    case "get_many":
    case "put_many":
    case "patch_many":
    case "delete_many":
      return db[camelCase(verb)](bucket, args.entries.map(entryOf), options);
    default:
      return db[verb](...words, options);
  }
}

function toJson(result = {}) {
  if (result instanceof BatchError) return { error: "batch", ...toJson(result.results) };
  if (result instanceof QuorateError) {
    const { code, applied, opId = null, causeCode = null, message } = result;
    return { error: code, maybe_applied: applied === "maybe", op_id: opId, cause: causeCode, message };
  }
  if (result instanceof Error) return { error: result.stack };
  if (Array.isArray(result)) return { entries: result.map(toJson) };
  if (typeof result === "bigint") return { number: Number(result) };
  const { values, context, token, conflicts, sum } = result;
  const document = String(values).startsWith("{") ? documentOf(result) : null;
  const texts = values?.map(String);
  return { values: texts?.toSorted(), in_order: texts, context, token, document, conflicts, sum };
}

const exact = (_, value, { source }) => (/^-?\d{16,}$/.test(source) ? BigInt(source) : value);

for await (const line of createInterface(process.stdin)) {
  const timedOut = setTimeout(TIMEOUT_MS, new Error("the call does not end"));
  const output = await Promise.race([call(...JSON.parse(line, exact)), timedOut]).then(toJson, toJson);
  console.log(JSON.stringify(output, (_, value) => (typeof value === "bigint" ? Number(value) : value)));
}
process.exit();

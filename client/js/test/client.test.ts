// Each operation, against three healthy nodes.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { after, before, describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { BatchError, Decimal, documentOf, InvalidError, LockLostError } from "quorate-client";
import type { Client, FeedPage } from "quorate-client";
import { Cluster, texts } from "./cluster.js";

describe("healthy cluster", { timeout: 900_000 }, () => {
  const cluster = new Cluster();
  let db: Client;
  before(async () => {
    await cluster.start();
    db = cluster.client();
    await db.putBucket("strong", { mode: "strong" });
    await db.putBucket("documents", { mode: "document", sloppy: false });
    await db.putBucket("likes", { mode: "counter" });
    // Without hints, each read sees all earlier writes.
    await db.putBucket("sorted", { sorted: true, sloppy: false });
    await db.putBucket("default", { sloppy: false });
  });
  after(() => cluster.stop());

  it("README example runs", async () => {
    const readme = await readFile(new URL("../README.md", import.meta.url), "utf8");
    const code = /```js\n(.*?)```/s
      .exec(readme)![1]!
      .replace('"quorate-dev/http.token"', JSON.stringify(join(cluster.dir, "http.token")))
      .replace(/http:\/\/127.0.0.1:840(\d)/g, (_, node) => cluster.urls[node]!);
    const file = new URL("readme.js", import.meta.url);
    await writeFile(file, `${code}\nexport { values, newest };`);
    const { values, newest } = await import(file.href);
    assert.deepEqual([String(values), String(newest[0].values)], ["eggs,milk", "books"]);
  });

  it("siblings remain until update merges them", async () => {
    assert.deepEqual(await db.get("default", "k"), {
      values: [],
      siblings: [],
      context: "",
      version: undefined,
      conflicts: {},
      omittedConflicts: 0,
    });
    await db.put("default", "k", "b", { w: 3 });
    assert.deepEqual((await db.put("default", "k", "a")).others.map(String), ["b"]);
    assert.deepEqual(texts(await db.get("default", "k")), ["a", "b"]);
    const { context } = await db.update("default", "k", (values) => values.map(String).sort().join());
    assert.deepEqual(texts(await db.get("default", "k")), ["a,b"]);
    await db.put("default", "k", "", { context });
    assert.deepEqual(texts(await db.get("default", "k")), [""]);
    await db.delete("default", "k");
    await db.delete("default", "never written");
    assert.deepEqual(texts(await db.get("default", "never written")), []);
    assert.deepEqual(texts(await db.get("default", "k")), []);
  });

  it("document numbers and conflicts keep full precision", async () => {
    const pi = "3.14159265358979323846264338";
    const numbers = `0.1,${pi},9007199254740993,1e400,1e-400,"\\"1e400"`;
    for (const bucket of ["documents", "strong"]) {
      await db.put(bucket, "digits", `{"__proto__":1,"a":[${numbers}],"c":{"d":1.10,"e":1},"z":null}`);
      await db.edit<{ a: unknown[]; c: { e?: number }; __proto__: number }>(bucket, "digits", (document) => {
        assert.deepEqual(document.a!.slice(0, 3), [0.1, new Decimal(pi), 9007199254740993n]);
        document.a!.push(7n);
        document.__proto__ = 2;
        delete document.c!.e;
      });
      const expected = `{"__proto__":2,"a":[${numbers},7],"c":{"d":1.10},"z":null}`;
      assert.deepEqual(texts(await db.get(bucket, "digits")), [expected]);
    }
    await db.patchMany("documents", [["hidden", { n: 2n ** 64n }]]);
    await db.patch("documents", "hidden", '{"n":{}}', { context: "" });
    assert.deepEqual((await db.get("documents", "hidden")).conflicts, { "/n": [2n ** 64n] });
  });

  it("truncated responses report omitted conflicts and values", async () => {
    for (const value of [1, 2]) {
      const fields = Object.fromEntries(Array.from({ length: 200 }, (_, n) => [n, value]));
      await db.patch("documents", "long", { ["~".repeat(1_000)]: fields }, { context: "", w: 3 });
    }
    assert.equal((await db.get("documents", "long")).omittedConflicts, 70);

    await db.putBucket("large", { w: 3 });
    const entries = ["a", "b", "c", "d"].map((key) => [key, "v"] as const);
    // JSON escapes each of these bytes as six characters.
    for (const [key] of entries) await db.put("large", key, Buffer.alloc(1_000_000, 1), { timeout: 60_000 });
    const results = await db.putMany("large", entries, { timeout: 60_000 });
    assert.ok(results.some((it) => it.valuesOmitted));
  });

  it("edit preserves nulls and number formatting", async () => {
    const numbers = "1.10,1e2,-0,1e99999999999999999999";
    for (const bucket of ["documents", "strong"]) {
      await db.put(bucket, "nulls", `{"a":{"x":null,"y":1.50},"n":[${numbers}],"z":1.50}`);
      await db.edit(bucket, "nulls", (document) => {
        document.b = document.a;
        delete document.a;
      });
      await db.edit<{ n: number[] }>(bucket, "nulls", (document) => document.n!.push(7));
      await db.edit<{ z: number }>(bucket, "nulls", (document) => document.z!++);
      const stored = String((await db.get(bucket, "nulls")).values);
      for (const field of ['"b":{"x":null,"y":1.5}', `"n":[${numbers},7]`, '"z":2.5']) {
        assert.ok(stored.includes(field), stored);
      }
    }
  });

  it("put keeps the text of the fields that were read", async () => {
    const rest = String.raw`"b":1.10,"c":"\u00e9\",:{","d":[1e18,{"2":1,"10":[],"1":{}}],"e":1e400`;
    await db.put("documents", "text", `{"a":1,"also":1.0,${rest}}`);
    const got = await db.get("documents", "text");
    await db.patch("documents", "text", { also: 2 });
    const document = Object.assign(documentOf(got)!, { a: 2 });
    assert.match(JSON.stringify(document), /"e":1e400/);
    await db.put("documents", "text", document, { context: got.context });
    const after = await db.get("documents", "text");
    assert.deepEqual([texts(after), after.conflicts], [[`{"a":2,"also":2,${rest}}`], {}]);
  });

  it("delete leaves no fragment of an edit after its read", async () => {
    await db.put("documents", "fragment", { a: 1, b: 1 });
    const racing = cluster.client(cluster.urls.slice(0, 1), {
      fetch: async (url, init) => {
        const response = await fetch(url, init);
        if (init.method === "GET" && url.includes("/kv/")) {
          await db.edit("documents", "fragment", (document) => (document.a = 2));
          // A late delete keeps newer fields, and the client's estimate of the time may lag.
          await sleep(1_000);
        }
        return response;
      },
    });
    await racing.delete("documents", "fragment");
    assert.deepEqual(texts(await db.get("documents", "fragment")), []);
  });

  it("empty edit leaves a document missing", async () => {
    for (const bucket of ["documents", "strong"]) {
      await db.edit(bucket, "no edit", () => {}, { ttl: 60_000 });
      assert.deepEqual(texts(await db.get(bucket, "no edit")), []);
    }
  });

  it("patch rejects non-JSON values and reports their path", async () => {
    const circular: unknown[] = [];
    circular.push(circular);
    for (const b of [undefined, NaN, Infinity, [, 1], new Date(), new Map(), () => 1, Symbol(), circular]) {
      const rejection = { code: "invalid_argument", message: /\/a/ };
      await assert.rejects(db.patch("documents", "bad", { a: { b } }), rejection);
    }
    await assert.rejects(db.patch("documents", "bad", {}, { context: undefined }), InvalidError);
    const copy = (document: object) => ({ ...document, a: 1 });
    await assert.rejects(db.edit("documents", "bad", copy), /in place/);
    const both = (document: object) => copy(Object.assign(document, { b: 1 }));
    await assert.rejects(db.edit("documents", "bad", both), /in place/);
    assert.equal(documentOf(await db.get("documents", "bad")), undefined);
    await db.put("documents", "popped", { list: [{ a: 1 }] });
    await db.edit<{ list: object[] }>("documents", "popped", (document) => document.list?.pop());
    assert.deepEqual(documentOf(await db.get("documents", "popped")), { list: [] });
  });

  it("put stores a plain object as JSON", async () => {
    await db.put("strong", "object", { a: 1, b: null });
    const { values, siblings } = await db.get("strong", "object");
    assert.deepEqual([String(values), siblings[0]?.contentType], ['{"a":1,"b":null}', "application/json"]);
  });

  it("batch error tells that other writes were applied", async () => {
    const entries = [["present", "v"] as const, { key: "absent", value: "v", ifExists: true }];
    const error = await db.putMany("strong", entries).catch((error) => error);
    assert.ok(error instanceof BatchError);
    const failed = error.results.map((result) => result instanceof Error);
    assert.deepEqual([error.code, error.applied, failed], ["conflict", "partly", [false, true]]);
  });

  it("binary keys and values round-trip", async () => {
    const every = Buffer.from(Array.from({ length: 256 }, (_, byte) => byte));
    const keys = [every, ".", "..", "a/../b", "./a", "a/.", "...", "%2e", "a\\..\\b", "/", "?#+ &", "grüße"];
    await db.putBucket("bytes", { sorted: true, sloppy: false });
    for (const key of keys) await db.put("bytes", key, key, { sort: key, w: 3 });
    for (const key of keys) {
      assert.deepEqual((await db.get("bytes", key, { sort: key })).values, [Buffer.from(key)]);
      const [item] = await db.items("bytes", key, { prefix: key }).toArray();
      assert.deepEqual([item?.key, item?.sort], [Buffer.from(key), Buffer.from(key)]);
    }
    const listed = (await db.keys("bytes").toArray()).map(({ key }) => key).sort(Buffer.compare);
    assert.deepEqual(listed, keys.map((key) => Buffer.from(key)).sort(Buffer.compare));
    for (const key of ["", "\ud800"]) await assert.rejects(db.put("bytes", key, "v"), InvalidError);
    await assert.rejects(db.put("bytes", "k", new Map()), InvalidError);
    await assert.rejects(db.put("bytes", "k", Buffer.alloc(5 << 20)), InvalidError);
  });

  it("concurrent updates of a strong key are not lost", async () => {
    const add = () => db.update("strong", "raced", ([value]) => String(Number(value ?? 0) + 1));
    await Promise.all(Array.from({ length: 8 }, add));
    assert.equal(await db.counter("strong", "raced"), 8n);
  });

  it("failed conditions on strong keys throw ConflictError", async () => {
    const { version } = await db.put("strong", "name", "anna", { ifAbsent: true });
    const rejection = { name: "ConflictError", applied: "no" };
    await assert.rejects(db.put("strong", "name", "ben", { ifAbsent: true }), rejection);
    await assert.rejects(db.put("strong", "name", "ben", { context: undefined }), rejection);
    await db.append("strong", "name", "!");
    await assert.rejects(db.delete("strong", "name", { ifVersion: version }), rejection);
    assert.deepEqual(texts(await db.get("strong", "name")), ["anna!"]);
    await db.delete("strong", "name");
    assert.deepEqual(texts(await db.get("strong", "name")), []);
  });

  it("counters keep 64-bit precision", async () => {
    for (const bucket of ["likes", "strong"]) {
      await db.delete(bucket, "big");
      assert.equal(await db.increment(bucket, "big", 2n ** 62n + 1n), 2n ** 62n + 1n);
      await db.increment(bucket, "big", -2);
      assert.equal(await db.counter(bucket, "big"), 2n ** 62n - 1n);
      await assert.rejects(db.increment(bucket, "big", 2 ** 53), InvalidError);
      await db.delete(bucket, "big");
      assert.equal(await db.counter(bucket, "big"), 0n);
    }
  });

  it("set members are listed by range and page", async () => {
    for (const member of "abcde") await db.add("sorted", "set", member);
    await db.remove("sorted", "set", "c");
    const sorts = (items: { sort: Buffer }[]) => items.map((item) => item.sort).join("");
    assert.equal(sorts(await db.items("sorted", "set").toArray()), "abde");
    assert.equal(sorts(await db.items("sorted", "set", { from: "b", to: "e" }).toArray()), "bd");
    assert.equal(sorts(await db.items("sorted", "set", { reverse: true, limit: 3 }).toArray()), "edb");
    const { items, cursor } = await db.items("sorted", "set", { limit: 2 }).page();
    assert.equal(sorts(items), "ab");
    assert.equal(sorts(await db.items("sorted", "set", { cursor }).toArray()), "de");
  });

  it("listing follows cursors across pages", async () => {
    for (const sort of "abcd") await db.put("sorted", "large", Buffer.alloc(600_000, sort), { sort });
    assert.ok((await db.items("sorted", "large").page()).items.length < 4);
    assert.equal((await db.items("sorted", "large").toArray()).length, 4);
  });

  it("buckets and indexes can be created, queried and dropped", async () => {
    await db.putBucket("users", { ttl: 3_600_000, siblingsMax: 50, sloppy: false });
    const users = (await db.buckets()).find((bucket) => bucket.name === "users");
    assert.deepEqual([users?.ttl, users?.siblingsMax, users?.mode], [3_600_000, 50, "siblings"]);
    assert.equal((await db.putBucket("users", { ttl: "never", feed: 0 })).ttl, 0);
    await db.put("users", "anna", JSON.stringify({ email: "a+b@example.org", age: 30 }));
    await db.put("users", "ben", JSON.stringify({ email: "ben@example.org", age: 9 }));
    await db.putIndex("users", "email", { pointer: "/email" });
    await db.putIndex("users", "age", { pointer: "/age", kind: "number" });
    const found = async (index: string, options: Parameters<Client["find"]>[2]) =>
      (await db.find("users", index, options).toArray()).map((hit) => String(hit.key));
    assert.deepEqual(await found("email", { eq: "a+b@example.org" }), ["anna"]);
    assert.deepEqual(await found("email", { eq: "" }), []);
    assert.deepEqual(await found("age", { from: 5 }), ["ben", "anna"]);
    await assert.rejects(found("email", { eq: undefined }), InvalidError);
    await db.put("users", "dora", JSON.stringify({ age: "10" }));
    assert.deepEqual(await found("age", { skipped: true }), ["dora"]);
    await db.dropIndex("users", "age");
    await assert.rejects(found("age", { eq: 9 }), { name: "NotFoundError", code: "unknown_index" });
    await db.dropBucket("users");
    await assert.rejects(db.get("users", "anna"), { name: "NotFoundError", code: "unknown_bucket" });
  });

  it("renew extends the TTL and keeps the content type", async () => {
    const hour = 3_600_000;
    for (const bucket of ["default", "strong"]) {
      await db.put(bucket, "session", "{}", { contentType: "application/json", ttl: hour });
      const [old] = (await db.get(bucket, "session")).siblings;
      await db.renew(bucket, "session", 3 * hour);
      const { siblings } = await db.get(bucket, "session");
      assert.deepEqual(
        siblings.map((one) => `${one.value} ${one.contentType}`),
        ["{} application/json"],
      );
      assert.ok(Number(siblings[0]?.expiresAt) > Number(old?.expiresAt) + hour);
    }
    await assert.rejects(db.renew("strong", "nobody", hour), { name: "NotFoundError" });
    await db.put("default", "untyped", "text");
    assert.equal((await db.get("default", "untyped")).siblings[0]?.contentType, undefined);
  });

  it("wait and waitItems return after a change", async () => {
    const [first] = await Promise.all([db.wait("default", "awaited"), db.put("default", "awaited", "v")]);
    assert.deepEqual(texts(first), ["v"]);
    const unless = first.context;
    const signal = AbortSignal.timeout(200);
    await assert.rejects(db.wait("default", "awaited", { unless, signal }), { name: "TimeoutError" });
    const deleted = db.wait("default", "awaited", { unless });
    await db.add("sorted", "inbox", "1");
    const { tag } = await db.waitItems("sorted", "inbox");
    const more = db.waitItems("sorted", "inbox", { unless: tag });
    await sleep(5_500); // Longer than one long poll.
    await Promise.all([db.delete("default", "awaited"), db.add("sorted", "inbox", "2")]);
    assert.deepEqual(texts(await deleted), []);
    assert.equal((await more).items.length, 2);
  });

  it("feed consumer stays consistent through a resync", async () => {
    const rows = new Map<string, { value: string; isOld: boolean }>();
    let cursor: string | undefined;
    let snapshots = 0;
    const apply = (page: FeedPage) => {
      if (page.snapshotBegins) (snapshots++, rows.forEach((row) => (row.isOld = true)));
      for (const { key, values } of page.changes) {
        if (values.length > 0) rows.set(String(key), { value: values.join(), isOld: false });
        else rows.delete(String(key));
      }
      if (page.snapshotEnds) rows.forEach((row, key) => row.isOld && rows.delete(key));
      cursor = page.cursor;
    };
    const mirror = async () => {
      for await (const page of db.feed("fed", { cursor, limit: 2 })) {
        apply(page);
        if (page.current) break;
      }
      return [...rows].map(([key, row]) => key + row.value).sort();
    };
    await db.putBucket("fed", { feed: 3_600_000, sloppy: false });
    for (const key of "abc") await db.put("fed", key, "1");
    assert.deepEqual(await mirror(), ["a1", "b1", "c1"]);
    await db.delete("fed", "a");
    await db.update("fed", "b", () => "2");
    assert.deepEqual([await mirror(), snapshots], [["b2", "c1"], 1]);
    await db.dropBucket("fed");
    await db.putBucket("fed", { feed: 3_600_000, sloppy: false });
    await db.put("fed", "d", "1");
    assert.deepEqual([await mirror(), snapshots], [["d1"], 2]);
    const { value: now } = await db.feed("fed", { fromNow: true }).next();
    assert.deepEqual([now?.snapshotBegins, now?.changes], [false, []]);
  });

  it("lock is exclusive and fencing tokens increase", async () => {
    const tokens: number[] = [];
    const work = async ({ token }: { token: number }) => {
      tokens.push(token);
      await sleep(30);
      tokens.push(token);
    };
    await Promise.all([1, 2, 3].map(() => db.withLock("strong", "turns", work, { lease: 60_000 })));
    assert.deepEqual(
      tokens,
      [...tokens].sort((a, b) => a - b),
    );
    assert.equal(new Set(tokens).size, 3);
    await assert.rejects(
      db.withLock("strong", "turns", () => Promise.reject(new RangeError())),
      RangeError,
    );
    assert.deepEqual(texts(await db.get("strong", "turns")), []);
    await assert.rejects(db.lock("default", "turns"), InvalidError);
  });

  it("lock is acquired after expiry, renews, and signals its loss", async () => {
    const dead = await db.put("strong", "nightly", "dead", { ttl: 1_000 });
    const lock = await db.lock("strong", "nightly", { lease: 18_000, holder: "anna" });
    assert.ok(lock.token > dead.version!);
    let got = await db.get("strong", "nightly");
    if (got.version === lock.token) got = await db.wait("strong", "nightly", { unless: got.context });
    assert.deepEqual([texts(got), lock.signal.aborted], [["anna"], false]);
    await Promise.all([once(lock.signal, "abort"), db.put("strong", "nightly", "thief")]);
    await assert.rejects(lock.release(), LockLostError);
    assert.deepEqual(texts(await db.get("strong", "nightly")), ["thief"]);
    const signal = AbortSignal.timeout(200);
    await assert.rejects(db.lock("strong", "nightly", { signal }), { name: "TimeoutError" });
  });
});

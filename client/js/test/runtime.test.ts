// Bursts, aborts, a blocked event loop, worker threads and child processes. No resource may leak.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { getEventListeners, once } from "node:events";
import { writeFile } from "node:fs/promises";
import { createServer, type RequestListener } from "node:http";
import type { AddressInfo } from "node:net";
import { text } from "node:stream/consumers";
import { after, before, describe, it, type TestContext } from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { Worker } from "node:worker_threads";
import { Client, InvalidError, LockLostError } from "quorate-client";
import { Cluster, proxies, texts } from "./cluster.js";

const block = (ms: number) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
const times = <T>(length: number, make: (at: number) => T) => Array.from({ length }, (_, at) => make(at));
const MISSING = JSON.stringify({ found: false, siblings: [] });

async function serve(t: TestContext, listener: RequestListener) {
  const server = createServer({ keepAliveTimeout: 0 }, listener);
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return { server, url: `http://127.0.0.1:${(server.address() as AddressInfo).port}` };
}

function event<T = void>() {
  let fire!: (value: T) => void;
  return { fired: new Promise<T>((resolve) => (fire = resolve)), fire };
}

describe("JavaScript runtime", { timeout: 900_000 }, () => {
  const cluster = new Cluster();
  let db: Client;
  before(async () => {
    await cluster.start();
    db = cluster.client();
    await db.putBucket("strong", { mode: "strong", feed: 3_600_000 });
  });
  after(() => cluster.stop());
  const connect = () =>
    `new Client(${JSON.stringify(cluster.urls)}, { token: "${cluster.token.trim()}", timeout: 60000 })`;

  it("10,000 calls share 32 connections and one abort listener", async (t) => {
    const { server, url } = await serve(t, ({ url }, response) => {
      const value = /key=(\d+)/.exec(url!)?.[1];
      response.end(JSON.stringify({ found: true, siblings: [{ value }] }));
    });
    let connections = 0;
    server.on("connection", () => connections++);
    const client = new Client(url, { token: "t" });
    const { signal } = new AbortController();
    const calls = times(10_000, (at) => client.get("b", `${at}`, { signal }));
    assert.equal(getEventListeners(signal, "abort").length, 1);
    assert.deepEqual((await Promise.all(calls)).flatMap(texts), times(10_000, String));
    assert.deepEqual([connections, getEventListeners(signal, "abort").length], [32, 0]);
  });

  it("batches stay below nginx's body size limit", async () => {
    const behind = cluster.client(cluster.urls, {
      fetch: async (url, init) =>
        (init.body as Buffer)?.length > 1 << 20 ? new Response("", { status: 413 }) : fetch(url, init),
    });
    const sizes = [...times(8, () => 120_000), 1_000_000];
    const entries = new Map(sizes.map((size, at) => [`large${at}`, Buffer.alloc(size, 255)]));
    await behind.putMany("strong", entries);
    const results = await behind.getMany("strong", entries.keys());
    assert.deepEqual(
      results.map((got) => (got instanceof Error ? got : got.values[0]?.length)),
      sizes,
    );
  });

  it("batches start small, and grow on a fast link", async (t) => {
    const sizes: number[] = [];
    const { url } = await serve(t, async (request, response) => {
      const { operations } = JSON.parse((await text(request)) || "{}");
      if (operations) sizes.push(operations.length);
      const results = operations?.map(() => ({ status: 200, op_id: "0", siblings: [] }));
      response.end(JSON.stringify({ results }));
    });
    const entries = new Map(times(30, (at) => [`${at}`, Buffer.alloc(10_000)] as const));
    await new Client(url, { token: "t", timeout: 600_000 }).putMany("b", entries);
    assert.deepEqual(sizes.sort((a, b) => a - b), [4, 4, 22]);
  });

  it("batch is split after a timeout", async (t) => {
    const { url } = await serve(t, async (request, response) => {
      const { operations = [] } = JSON.parse((await text(request)) || "{}");
      if (operations.length > 2) return;
      const results = operations.map(({ key_base64 }: { key_base64: string }) => ({
        status: 200,
        found: true,
        siblings: [{ value_base64: key_base64 }],
      }));
      response.end(JSON.stringify({ results }));
    });
    const results = await new Client(url, { token: "t" }).getMany("b", times(20, String));
    assert.deepEqual(
      results.map((got) => (got instanceof Error ? got : String(got.values))),
      times(20, String),
    );
  });

  it("retries respect the retry budget and Retry-After", async (t) => {
    let attempts = 0;
    let code = "unavailable";
    const { url } = await serve(t, ({ url }, response) => {
      if (url === "/v1/nodes") return void response.end("{}");
      attempts++;
      response.writeHead(503, { "retry-after": "60" }).end(JSON.stringify({ error: { code } }));
    });
    const client = cluster.client([url]);
    const began = performance.now();
    await Promise.all(times(500, () => assert.rejects(client.put("b", "k", "v"), { code, applied: "no" })));
    assert.ok(attempts <= 500 + 96 + (performance.now() - began) / 100, `${attempts} attempts`);
    code = "overloaded";
    attempts = 0;
    for (const key of "ab") await assert.rejects(client.get("b", key, { timeout: 20_000 }), { code });
    assert.equal(attempts, 1);
  });

  it("abort frees its permit and socket, and lock release bypasses a full pool", async (t) => {
    const arrived = event();
    const closed = event();
    let holdsNext = false;
    const { urls } = await proxies(t, cluster.urls, ({ opId }, response) => {
      if (!holdsNext || !opId) return false;
      holdsNext = false;
      response.on("close", closed.fire);
      arrived.fire();
      return true;
    });
    const narrow = cluster.client(urls, { maxConnections: 1 });
    const lock = await narrow.lock("strong", "narrow", { lease: 600_000 });
    const controller = new AbortController();
    const { signal } = controller;
    holdsNext = true;
    const sent = assert.rejects(narrow.put("strong", "sent", "v", { signal }), { applied: "maybe" });
    const queued = assert.rejects(narrow.put("strong", "queued", "v", { signal }), { name: "AbortError" });
    const unsent = { name: "BatchError", code: "aborted", applied: "no" };
    const many = assert.rejects(narrow.putMany("strong", [["queued", "v"]], { signal }), unsent);
    await arrived.fired;
    await lock.release();
    controller.abort();
    await Promise.all([sent, queued, many, closed.fired]);
    assert.deepEqual(texts(await narrow.get("strong", "queued")), []);
  });

  it("lock is released after an aborted acquisition and on close", async (t) => {
    const controller = new AbortController();
    const { signal } = controller;
    const { urls } = await proxies(t, cluster.urls, ({ opId }) => {
      if (!opId || signal.aborted) return false;
      controller.abort();
      return true;
    });
    const client = cluster.client(urls);
    await assert.rejects(client.lock("strong", "aborted", { signal, lease: 600_000 }), {
      name: "AbortError",
    });
    const lock = await client.lock("strong", "closed", { lease: 600_000 });
    await assert.rejects(db.lock("strong", "closed", { wait: 0 }), { name: "ConflictError" });
    await Promise.all([assert.rejects(client.wait("strong", "never"), { code: "closed" }), client.close()]);
    assert.equal(lock.signal.aborted, true);
    for (const key of ["aborted", "closed"]) assert.deepEqual(texts(await db.get("strong", key)), []);
  });

  it("blocked event loop loses the lock but fails no call", async (t) => {
    const lock = await db.lock("strong", "blocked", { lease: 4_000 });
    const { signal } = lock;
    let seen: boolean[] = [];
    const { url } = await serve(t, (_, response) => {
      if (seen.length === 0) {
        block(4_000);
        seen = [signal.aborted, lock.held];
      }
      response.end(MISSING);
    });
    const client = cluster.client([url], { timeout: 3_500, maxConnections: 1 });
    await Promise.all([client.get("b", "sent"), client.get("b", "queued")]);
    assert.deepEqual(seen, [true, false]);
    assert.ok(signal.reason instanceof LockLostError);
    await assert.rejects(lock.release(), LockLostError);
  });

  it("timeout excludes time spent starting other calls", async (t) => {
    const { url } = await serve(t, (_, response) => response.end(MISSING));
    const client = cluster.client([url], { timeout: 3_500, maxConnections: 1 });
    const calls = times(50, () => {
      block(80);
      return client.get("b", "k");
    });
    const [first] = await Promise.allSettled(calls);
    assert.equal(first?.status, "fulfilled");
  });

  it("write avoids a socket closed while the event loop was blocked", async (t) => {
    const { server, url } = await serve(t, ({ method }, response) => {
      response.writeHead(method === "GET" ? 200 : 403, { "x-quorate-time": Date.now() }).end(MISSING);
    });
    const connected = once(server, "connection");
    const client = cluster.client([url]);
    await client.get("b", "k");
    const [socket] = await connected;
    // Close the idle connection the way a node does.
    socket.write("HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
    socket.destroy();
    block(200);
    await assert.rejects(client.put("b", "k", "v"), { applied: "no", message: /403/ });
  });

  it("writer is reused unless the process may be a copy from a snapshot", async (t) => {
    const [monotonic, wall] = [performance.now(), Date.now()];
    let paused = 0;
    t.mock.method(performance, "now", () => monotonic + paused);
    t.mock.method(Date, "now", () => wall + paused);
    // A snapshot copies the state of this generator.
    t.mock.method(crypto, "getRandomValues", (array: Uint8Array) => array);
    const { server, url } = await serve(t, ({ headers }, response) => {
      const body = { found: false, op_id: headers["x-quorate-op-id"], siblings: [] };
      response.setHeader("x-quorate-time", Date.now()).end(JSON.stringify(body));
    });
    const client = cluster.client([url]);
    const writer = async () => (await client.put("b", "k", "v")).opId.slice(12, 28);
    const first = await writer();
    assert.equal(await writer(), first);
    paused += 6_000;
    const second = await writer();
    assert.notEqual(second, first);
    server.closeAllConnections();
    paused += 200;
    await client.get("b", "k");
    assert.notEqual(await writer(), second);
  });

  it("discovered address gets no calls after a failed probe", async (t) => {
    const requestedPaths = new Set();
    const outsider = await serve(t, ({ url }, response) => {
      requestedPaths.add(url);
      response.writeHead(401).end('{"error":{"code":"denied"}}');
    });
    const nodes = [{ site: "eu", http: new URL(outsider.url).host }];
    const { url } = await serve(t, ({ url }, response) => {
      if (url === "/v1/nodes") response.setHeader("x-quorate-site", "eu").end(JSON.stringify({ nodes }));
      else response.writeHead(requestedPaths.size > 0 ? 404 : 502).end(MISSING);
    });
    await cluster.client([url], { discover: true }).get("b", "k");
    assert.deepEqual([...requestedPaths], ["/v1/nodes"]);
  });

  it("invalid arguments are rejected before sending", async (t) => {
    const fetch = t.mock.fn(async () => new Response("", { status: 403 }));
    const untyped: any = cluster.client(cluster.urls, { fetch });
    const key = ["b", "k"];
    const groups: [string, unknown[]][] = [
      ["buckets", []],
      ["keys feed getBucket dropBucket", ["b"]],
      ["get delete counter items find wait waitItems lock dropIndex", key],
      ["put append add remove", [...key, "v"]],
      ["renew increment", [...key, 1]],
      ["update edit withLock", [...key, () => "v"]],
      ["patch", [...key, { a: 1 }]],
      ["patchMany", ["b", [["k", { a: 1 }]]]],
      ["getMany deleteMany", ["b", ["k"]]],
      ["putMany", ["b", [["k", "v"]]]],
      ["putBucket", ["b", {}]],
      ["putIndex", [...key, { pointer: "/a" }]],
    ];
    const methods = groups.flatMap(([names, given]) => names.split(" ").map((name) => ({ name, given })));
    assert.deepEqual(
      new Set(["constructor", "close", ...methods.map(({ name }) => name)]),
      new Set(Object.getOwnPropertyNames(Client.prototype)),
    );
    const assertInvalid = (name: string, ...given: unknown[]) => {
      const call = async () => (await untyped[name](...given))?.next?.();
      return assert.rejects(call, InvalidError, `${name} ${JSON.stringify(given)}`);
    };
    const narrowing = ["sort", "ifMatch", "ifVersion", "ifAbsent", "eq", "prefix", "from", "to", "ttl"];
    narrowing.push("ifExists");
    const options = [null, "text", 5, [], new Map(), { if_absent: true }, { timeout: "5" }, { signal: {} }];
    for (const { name, given } of methods) {
      await assertInvalid(name, ...given, {}, {});
      for (const wrong of options) await assertInvalid(name, ...given, wrong);
      for (const option of narrowing) await assertInvalid(name, ...given, { [option]: undefined });
      for (const at of given.keys()) await assertInvalid(name, ...[...given].fill(null, at, at + 1));
    }
    await assertInvalid("delete", ...key, { context: undefined });
    await assertInvalid("increment", ...key, undefined);
    await assertInvalid("deleteMany", "b", "key");
    await assertInvalid("putMany", "b", ["kv"]);
    await assertInvalid("find", ...key, {});
    await assertInvalid("find", ...key, { eq: 2 ** 60 });
    await assertInvalid("put", ...key, { ids: [2 ** 60] });
    await assertInvalid("putBucket", "b", { ttl: 0 });
    await assertInvalid("items", ...key, { to: "" });
    await assertInvalid("putBucket", "b", { mode: undefined });
    await assertInvalid("dropIndex", "b", "..");
    for (const given of [[], [cluster.urls], [cluster.urls, "token"], [[undefined], { token: "t" }]]) {
      assert.throws(() => Reflect.construct(Client, given), InvalidError);
    }
    assert.equal(fetch.mock.callCount(), 0);
  });

  it("idle client lets worker threads and child processes exit", async () => {
    const file = fileURLToPath(new URL("worker.js", import.meta.url));
    await writeFile(
      file,
      `import assert from "node:assert";
      import cluster from "node:cluster";
      import { Client } from "quorate-client";
      const db = ${connect()};
      await db.withLock("strong", "turn", () => db.increment("strong", "workers"), { lease: 600000 });
      if (process.argv[2] && cluster.isPrimary) cluster.fork();
      for await (const _ of db.feed("strong")) break;
      for await (const _ of db.keys("strong")) break;
      await assert.rejects(db.wait("strong", "never", { signal: AbortSignal.timeout(50) }));
      assert(!process.getActiveResourcesInfo().includes("Timeout"));
      cluster.worker?.disconnect();`,
    );
    const threads = times(2, () => once(new Worker(file, { execArgv: [] }), "exit"));
    await Promise.all([...threads, promisify(execFile)(process.execPath, [file, "fork"])]);
    assert.equal(await db.counter("strong", "workers"), 4n);
  });
});

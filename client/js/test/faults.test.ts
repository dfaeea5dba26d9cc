// Dead nodes, lost responses and bad input. No write may be applied twice, or be sent under a second id.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { join } from "node:path";
import { after, before, describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { BadAnswerError, Client, InvalidError, UnknownOutcomeError } from "quorate-client";
import { Cluster, type Fault, proxies, type ProxiedRequest, texts } from "./cluster.js";

const ids = (writes: ProxiedRequest[]) => [...new Set(writes.map((write) => write.opId))];

async function expectUnknown(write: Promise<unknown>): Promise<UnknownOutcomeError> {
  const error = await write.catch((error: unknown) => error);
  assert.ok(error instanceof UnknownOutcomeError, String(error));
  assert.equal(error.applied, "maybe");
  return error;
}

const html: Fault = (_, response) => {
  response.writeHead(200, { "content-type": "text/html" }).end("<html>Please log in</html>");
  return true;
};

/** Lets `fault` handle the first attempt of each write. */
function firstAttempts(fault: Fault): Fault {
  const known = new Set<string>();
  return (proxied, response) => {
    if (proxied.opId === undefined || known.has(proxied.opId)) return false;
    known.add(proxied.opId);
    return fault(proxied, response);
  };
}

describe("faults", { timeout: 900_000 }, () => {
  const cluster = new Cluster();
  let db: Client;
  before(async () => {
    await cluster.start();
    db = cluster.client();
    await db.putBucket("strong", { mode: "strong" });
    await db.putBucket("likes", { mode: "counter", sloppy: false });
    await db.putBucket("default", { sloppy: false });
  });
  after(() => cluster.stop());

  it("retry on a busy key gets a definite outcome", async (t) => {
    let turn = 0;
    const crowd = firstAttempts(async (_, response) => {
      for (; turn < 100; turn++) await db.increment("strong", "busy");
      return Boolean(response.destroy());
    });
    const lossy = cluster.client((await proxies(t, cluster.urls, crowd)).urls, { timeout: 120_000 });
    assert.equal(await lossy.increment("strong", "busy", 1000), 1000n);
    await assert.rejects(lossy.put("strong", "busy", "v", { ifAbsent: true }), { name: "ConflictError" });
    assert.equal(await db.counter("strong", "busy"), 1100n);
  });

  it("writes use cluster time despite client clock skew", async (t) => {
    await db.putBucket("latest", { mode: "lww", sloppy: false });
    const trueNow = Date.now;
    for (const off of [-600_000, 25_000]) {
      await db.put("latest", "clock", "first");
      const clock = t.mock.method(Date, "now", () => trueNow() + off);
      const wrong = cluster.client();
      assert.equal(await wrong.increment("strong", `clock${off}`), 1n);
      await wrong.put("latest", "clock", "second", { ttl: 300_000 });
      clock.mock.restore();
      assert.deepEqual(texts(await db.get("latest", "clock")), ["second"]);
    }
  });

  it("write gets a new operation id after cluster time moves back", async () => {
    const earlier = new Response("live", { headers: { "x-quorate-time": String(Date.now() + 60_000) } });
    const misled = cluster.client(cluster.urls, {
      fetch: async (url, init) => (earlier.bodyUsed ? fetch(url, init) : earlier),
    });
    assert.equal(await misled.increment("strong", "set back"), 1n);
  });

  it("client fails over from an unresponsive node", async (t) => {
    const { urls, writes } = await proxies(
      t,
      cluster.urls,
      firstAttempts(() => true),
    );
    await cluster.client(urls, { timeout: 24_000 }).increment("likes", "silent");
    assert.deepEqual([await db.counter("likes", "silent"), ids(writes).length], [1n, 1]);
  });

  it("proxy HTML response gives a retryable unknown outcome", async (t) => {
    const { urls, writes } = await proxies(t, cluster.urls, html);
    const behind = cluster.client(urls);
    await assert.rejects(behind.get("default", "k"), { name: "BadAnswerError", message: /log in.*proxy/ });
    const { opId, cause } = await expectUnknown(behind.increment("likes", "html"));
    assert.ok(cause instanceof BadAnswerError);
    assert.deepEqual(ids(writes), [opId]);
    await db.increment("likes", "html", 1, { opId });
    assert.equal(await db.counter("likes", "html"), 1n);
  });

  it("proxy 200 and 404 responses are not mistaken for results", async (t) => {
    const fault: Fault = ({ opId }, response) => Boolean(response.writeHead(opId ? 200 : 404).end("{}"));
    const behind = cluster.client((await proxies(t, cluster.urls, fault)).urls);
    await expectUnknown(behind.put("default", "json", "v"));
    await assert.rejects(behind.get("default", "json"), BadAnswerError);
  });

  it("aborted write has an unknown outcome only if it was sent", async (t) => {
    const controller = new AbortController();
    const { signal } = controller;
    const { urls, writes } = await proxies(
      t,
      cluster.urls,
      ({ opId }) => opId !== undefined && (controller.abort(), true),
    );
    const { opId } = await expectUnknown(cluster.client(urls).put("default", "aborted", "v", { signal }));
    await assert.rejects(cluster.client(urls).put("default", "aborted", "v", { signal }), signal.reason);
    assert.deepEqual(ids(writes), [opId]);
  });

  it("invalid token or role is denied without retries", async (t) => {
    const { urls, writes } = await proxies(t, cluster.urls, () => false);
    const denied = { name: "DeniedError", applied: "no" };
    await assert.rejects(cluster.client(urls, { token: "wrong" }).put("default", "k", "v"), denied);
    assert.equal(writes.length, 1);
    const token = await cluster.run("tls", "token", "--ca", join(cluster.dir, "ca"), "--role", "read");
    await assert.rejects(cluster.client(urls, { token }).putBucket("mine"), denied);
    assert.throws(() => new Client(urls, { token: "" }), InvalidError);
    assert.throws(() => cluster.client(["localhost:8400"]), InvalidError);
  });

  it("TLS trusts only the configured CA", async () => {
    const urls = cluster.urls.map((url) => url.replace("http:", "https:"));
    const secure = cluster.client(urls, { ca: await readFile(join(cluster.dir, "ca", "ca.pem")) });
    await secure.put("default", "tls", "v");
    const { context, values } = await secure.get("default", "tls");
    assert.deepEqual(values, [Buffer.from("v")]);
    const signal = AbortSignal.timeout(200);
    await assert.rejects(secure.wait("default", "tls", { unless: context, signal }), {
      name: "TimeoutError",
    });
    await cluster.run("tls", "ca", "--out", join(cluster.dir, "other"));
    for (const ca of [await readFile(join(cluster.dir, "other", "ca.pem")), undefined]) {
      const rejection = { name: "TlsError", applied: "no", message: /option ca/ };
      await assert.rejects(cluster.client(urls, { ca }).put("default", "tls", "w"), rejection);
    }
    assert.throws(() => cluster.client(urls, { ca: "ca.pem" }), InvalidError);
  });

  it("increments apply exactly once while a node is killed", async () => {
    const contacted: string[] = [];
    const spy = cluster.client(cluster.urls, {
      fetch: (url, init) => (contacted.push(new URL(url).origin), fetch(url, init)),
    });
    await spy.put("default", "killed", "before");
    const victim = contacted.at(-1)!;
    const waiting = spy.wait("default", "after");
    let isKilled = false;
    let sent = 0n;
    const count = async () => {
      for (let more = 5; more > 0; more -= Number(isKilled)) {
        await Promise.all([spy.increment("likes", "killed"), spy.increment("strong", "killed")]);
        sent++;
      }
    };
    const name = `n${cluster.urls.indexOf(victim) + 1}`;
    const killing = cluster.dev("node", "kill", name).finally(() => (isKilled = true));
    await Promise.all([count(), count(), count(), killing]);
    assert.notEqual(contacted.at(-1), victim);
    assert.deepEqual(
      [await spy.counter("likes", "killed"), await spy.counter("strong", "killed")],
      [sent, sent],
    );
    assert.deepEqual(texts(await spy.get("default", "killed")), ["before"]);
    await spy.put("default", "after", "v");
    assert.deepEqual(texts(await waiting), ["v"]);
    await cluster.dev("node", "start", name);
  });

  it("network partition allows minority updates and majority feeds", async (t) => {
    await db.putBucket("orders", { feed: 3_600_000 });
    const feed = cluster.client([...cluster.urls].reverse(), { shuffle: false }).feed("orders");
    await feed.next();
    await cluster.dev("cut", "n3");
    // Wait until n3 detects the partition. Before that, it would wait for its peers until the timeout.
    const isCut = async () =>
      /no quorum/.test(await (await fetch(`${cluster.urls[2]}/health/quorum`)).text());
    while (!(await isCut())) await sleep(100);
    const alone = cluster.client(cluster.urls.slice(2), { timeout: 20_000 });
    await alone.update("default", "cut", () => "v", { r: 1, w: 1 });
    assert.deepEqual(texts(await alone.get("default", "cut", { r: 1 })), ["v"]);
    await db.put("orders", "after", "v");
    assert.equal((await feed.next()).value?.changes.length, 1);
    await cluster.dev("heal");
  });

  it("total outage reports not applied and loses the lock", async () => {
    const lock = await db.lock("strong", "held", { lease: 9_000 });
    await cluster.dev("stop");
    const down = cluster.client(cluster.urls, { timeout: 8_000 });
    const message = new RegExp(cluster.urls.map((url) => `(?=.*${url})`).join(""), "s");
    const rejection = { name: "UnavailableError", code: "unavailable", applied: "no", message };
    await Promise.all([
      assert.rejects(lock.release(), { name: "LockLostError" }),
      assert.rejects(down.put("default", "k", "v"), rejection),
      assert.rejects(down.get("default", "k"), rejection),
      assert.rejects(down.feed("default").next(), rejection),
      assert.rejects(down.lock("strong", "k"), rejection),
    ]);
  });
});

// Hedged reads, avoidance of slow nodes, and failover after a health probe, with scripted nodes.

import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, UnavailableError, UnknownOutcomeError } from "quorate-client";

const HOSTS = ["first", "second"];
const KINDS: Record<string, string> = { "/health/live": "probe", "/v1/nodes": "discovery" };

/** Two nodes without sockets, so that only `delay` can make a response late. */
class Site {
  log: { host: string; kind: string; opId: string | null; isRetry: boolean }[] = [];
  delay: (host: string, kind: string) => unknown = () => {};
  denies = false;
  /** The hosts that lack a quorum. */
  unavailable: string[] = [];
  /** The hosts that reject writes, because the disks of the key's replicas are full. */
  full: string[] = [];
  readonly db: Client;

  constructor(seeds = 2) {
    const urls = HOSTS.slice(0, seeds).map((host) => `https://${host}`);
    this.db = new Client(urls, { token: "t", timeout: 900_000, shuffle: false, fetch: this.#fetch });
  }

  readonly #fetch = async (url: string, init: RequestInit) => {
    const { host, pathname, searchParams } = new URL(url);
    const kind = KINDS[pathname] ?? (init.method === "GET" ? "read" : "write");
    const opId = new Headers(init.headers).get("x-quorate-op-id");
    this.log.push({ host, kind, opId, isRetry: searchParams.has("retry") });
    await this.delay(host, kind);
    if (this.denies) return new Response('{"error":{"code":"denied"}}', { status: 403 });
    if (this.unavailable.includes(host) && kind === "read") {
      return new Response('{"error":{"code":"unavailable","cause":"read_quorum"}}', { status: 503 });
    }
    if (this.full.includes(host) && kind === "write") {
      const init = { status: 503, headers: { "retry-after": "60" } };
      return new Response('{"error":{"code":"overloaded","limit":"disk_full"}}', init);
    }
    const nodes = HOSTS.map((http) => ({ site: "eu", http }));
    const body = { found: true, siblings: [{ value: host }], context: "c", op_id: opId, nodes };
    const headers = { "x-quorate-site": "eu", "x-quorate-time": String(Date.now()) };
    return new Response(JSON.stringify(body), { headers });
  };

  /** Lets the client learn the usual response times. */
  async warmUp(rounds = 30): Promise<this> {
    while (rounds-- > 0) await Promise.all([this.db.get("b", "k"), this.db.put("b", "k", "v")]);
    this.log = [];
    return this;
  }

  /** Makes the first node ignore these kinds of request, until the returned function is called. */
  hang(...kinds: string[]): () => void {
    let release!: () => void;
    const released = new Promise<void>((resolve) => (release = resolve));
    this.delay = (host, kind) => host === "first" && kinds.includes(kind) && released;
    return release;
  }

  hosts(kind: string): string[] {
    return this.log.filter((request) => request.kind === kind).map(({ host }) => host);
  }
}

describe("slow nodes", { timeout: 240_000 }, () => {
  for (const seeds of [1, 2]) {
    it(`overdue read is hedged and its node avoided, with ${seeds} seeds`, async () => {
      const site = await new Site(seeds).warmUp();
      site.hang("read");
      assert.equal(String((await site.db.get("b", "k")).values), "second");
      await site.db.put("b", "k", "v");
      assert.deepEqual(site.hosts("write"), ["second"]);
    });

    it(`write fails over as a marked retry after an ignored probe, with ${seeds} seeds`, async () => {
      const site = await new Site(seeds).warmUp();
      site.hang("write", "probe");
      const { opId } = await site.db.put("b", "k", "v");
      assert.deepEqual(
        site.log.filter(({ kind }) => kind === "write"),
        HOSTS.map((host) => ({ host, kind: "write", opId, isRetry: host === "second" })),
      );
    });
  }

  it("pending writes share one health probe", async () => {
    const site = await new Site().warmUp();
    site.hang("write", "probe");
    await Promise.all(["a", "b", "c"].map((key) => site.db.put("b", key, "v")));
    assert.deepEqual(site.hosts("probe"), HOSTS);
  });

  it("quorum error on all nodes leaves the choice of node and hedging as they were", async () => {
    const site = await new Site().warmUp();
    site.unavailable = HOSTS;
    await assert.rejects(site.db.get("b", "k"), UnavailableError);
    site.unavailable = [];
    site.log = [];
    site.hang("read");
    await site.db.get("b", "k");
    assert.deepEqual(site.hosts("read"), HOSTS);
  });

  it("node that rejects what another serves is avoided, but remains a hedge target", async () => {
    const site = await new Site().warmUp();
    site.unavailable = ["first"];
    await site.db.get("b", "k");
    site.unavailable = [];
    site.log = [];
    site.delay = (host, kind) => host === "second" && kind === "read" && new Promise(() => {});
    await site.db.get("b", "k");
    assert.deepEqual(site.hosts("read"), ["second", "first"]);
  });

  it("limit of one key neither pauses its node nor makes calls avoid it", async () => {
    const site = new Site();
    site.full = ["first"];
    await site.db.put("b", "k", "v");
    await site.db.put("b", "k", "v");
    assert.deepEqual(site.hosts("write"), [...HOSTS, ...HOSTS]);
  });

  it("write does not fail over while the link delays the probes of all nodes", async () => {
    const site = await new Site().warmUp();
    let release!: () => void;
    const released = new Promise<void>((resolve) => (release = resolve));
    site.delay = () => released;
    const put = site.db.put("b", "k", "v");
    while (site.hosts("probe").length < 3) await sleep(50);
    release();
    await put;
    assert.deepEqual(site.hosts("write"), ["first"]);
  });

  it("large values are uploaded one at a time until the link has proved fast", async () => {
    const site = await new Site().warmUp();
    const release = site.hang("write");
    const entries = ["a", "b", "c"].map((key) => ({ key, value: new Uint8Array(1 << 20) }));
    const puts = site.db.putMany("b", entries);
    while (site.hosts("probe").length < 1) await sleep(50);
    assert.equal(site.hosts("write").length, 1);
    release();
    await puts;
    assert.equal(site.hosts("write").length, 3);
  });

  it("rejection after failover leaves the outcome unknown", async () => {
    const site = await new Site().warmUp();
    site.hang("write", "probe");
    site.denies = true;
    await assert.rejects(site.db.put("b", "k", "v"), UnknownOutcomeError);
  });

  it("first call fails over during discovery", async () => {
    const site = new Site();
    site.hang("discovery", "probe");
    await site.db.put("b", "k", "v");
    assert.deepEqual(site.hosts("write"), ["second"]);
  });

  it("slow write is not hedged, but new calls avoid its node", async () => {
    const site = await new Site().warmUp();
    const release = site.hang("write");
    const slow = site.db.put("b", "slow", "v");
    while (site.hosts("probe").length < 4) await sleep(50);
    await site.db.put("b", "fast", "v");
    release();
    await slow;
    assert.deepEqual(site.hosts("write"), HOSTS);
  });

  it("hedges stay within their budget when all nodes are slow", async () => {
    const site = await new Site().warmUp();
    site.delay = (_, kind) => kind === "read" && sleep(500);
    await Promise.all(Array.from({ length: 100 }, () => site.db.get("b", "k")));
    assert.ok(site.hosts("read").length <= 100 + 20 + 5);
  });

  it("distant site does not count as slow", async () => {
    const site = new Site();
    site.delay = () => sleep(400);
    await site.warmUp(2);
    await site.db.get("b", "k");
    assert.deepEqual(site.hosts("read"), ["first"]);
  });

  it("large write, long poll and blocked event loop do not make a node slow", async () => {
    const site = await new Site().warmUp();
    site.delay = () => sleep(500);
    await site.db.put("b", "k", new Uint8Array(4 << 20));
    await site.db.wait("b", "k");
    site.delay = async () => {
      await sleep(1);
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1_000);
      await sleep(1);
    };
    await site.db.put("b", "k", "v");
    await site.db.get("b", "k");
    assert.deepEqual(new Set(site.log.map(({ host }) => host)), new Set(["first"]));
  });
});

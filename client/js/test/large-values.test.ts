// Transfers that take longer than an attempt's share of the timeout, with scripted nodes.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, type ClientOptions } from "quorate-client";

const SHARE_MS = 5_000;
const BODY_BYTES = 1_000;
const PADDING_BYTES = 12 * 70_000;
const forever = () => new Promise(() => {});

/** Runs `work` against three nodes, and delays the first requests for keys. Returns each one's node. */
async function nodesUsed(
  options: Partial<ClientOptions>,
  delay: (response: ServerResponse) => Promise<unknown>,
  work: (db: Client) => Promise<unknown>,
  delayed = 1,
): Promise<number[]> {
  const used: number[] = [];
  const servers = [0, 1, 2].map((node) =>
    createServer(async (request, response) => {
      request.resume();
      response.setHeader("x-quorate-site", "eu").setHeader("x-quorate-time", Date.now());
      if (request.url?.startsWith("/kv/") && used.push(node) <= delayed) await delay(response);
      const body = { found: false, siblings: [], context: "c", op_id: "id", nodes: [], items: [] };
      // Only the first batch has two keys.
      const results = Array(used.length === 1 ? 2 : 1).fill({ status: 200, ...body });
      response.end(JSON.stringify({ ...body, results }).padEnd(BODY_BYTES));
    }).listen(0, "127.0.0.1"),
  );
  await Promise.all(servers.map((server) => once(server, "listening")));
  const urls = servers.map((server) => `http://127.0.0.1:${(server.address() as AddressInfo).port}`);
  const db = new Client(urls, { ...options, token: "t", timeout: 3 * SHARE_MS, shuffle: false });
  try {
    await work(db);
    return used;
  } finally {
    await db.close();
    for (const server of servers) server.close().closeAllConnections();
  }
}

/** Sends whitespace in parts, with `gap` after each. */
const padding = (gap: () => Promise<unknown>) => async (response: ServerResponse) => {
  response.setHeader("content-length", PADDING_BYTES + BODY_BYTES);
  for (let part = 0; part < 12; part++) {
    response.write(" ".repeat(PADDING_BYTES / 12));
    await gap();
  }
};

describe("large values", { concurrency: true }, () => {
  for (const [transport, options] of Object.entries({ sockets: {}, fetch: { fetch } })) {
    const get = (db: Client) => db.get("b", "k");
    const put = (db: Client) => db.put("b", "k", "v");

    it(`large write outlasts its share and its node stays in use, with ${transport}`, async () => {
      const work = (db: Client) => db.put("b", "k", new Uint8Array(100_000)).then(() => put(db));
      assert.deepEqual(await nodesUsed(options, () => sleep(SHARE_MS * 1.2), work), [0, 0]);
    });

    it(`small writes outlast their share if they are large together, with ${transport}`, async () => {
      const work = (db: Client) => Promise.all([0, 1].map(() => db.put("b", "k", new Uint8Array(50_000))));
      assert.deepEqual(await nodesUsed(options, () => sleep(SHARE_MS * 1.2), work, 2), [0, 0]);
    });

    it(`small write fails over from a silent connection, with ${transport}`, async () => {
      assert.deepEqual(await nodesUsed(options, forever, put), [0, 1]);
    });

    it(`large read outlasts its share while data arrives, with ${transport}`, async () => {
      const slowly = padding(() => sleep(SHARE_MS / 10));
      assert.deepEqual(await nodesUsed(options, slowly, get), [0]);
    });

    it(`page outlasts the timeout while data arrives, with ${transport}`, async () => {
      const slowly = padding(() => sleep(SHARE_MS * 0.3));
      assert.deepEqual(await nodesUsed(options, slowly, (db) => db.keys("b").toArray()), [0]);
    });

    it(`batch is split only if its response would be too late, with ${transport}`, async () => {
      const requests = async (gap: number) => {
        const slowly = padding(() => sleep(gap));
        return (await nodesUsed(options, slowly, (db) => db.getMany("b", ["k", "l"]))).length;
      };
      assert.deepEqual(await Promise.all([SHARE_MS / 10, SHARE_MS * 0.7].map(requests)), [1, 3]);
    });

    it(`large read fails over if it stalls, with ${transport}`, async () => {
      assert.deepEqual(await nodesUsed(options, padding(forever), get), [0, 1]);
    });
  }
});

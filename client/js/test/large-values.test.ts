// Transfers that take longer than an attempt's share of the timeout, with scripted nodes.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, type ClientOptions } from "quorate-client";

const SHARE_MS = 5_000;
const forever = () => new Promise(() => {});

/** Runs `work` against three nodes, and delays the first request for a key. Returns each request's node. */
async function nodesUsed(
  options: Partial<ClientOptions>,
  delay: (response: ServerResponse) => Promise<unknown>,
  work: (db: Client) => Promise<unknown>,
): Promise<number[]> {
  const used: number[] = [];
  const servers = [0, 1, 2].map((node) =>
    createServer(async (request, response) => {
      request.resume();
      response.setHeader("x-quorate-site", "eu").setHeader("x-quorate-time", Date.now());
      if (request.url?.startsWith("/kv/") && used.push(node) === 1) await delay(response);
      const body = { found: false, siblings: [], context: "c", op_id: "id", nodes: [], items: [] };
      response.end(JSON.stringify(body));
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
  for (let part = 0; part < 12; part++) {
    response.write(" ".repeat(70_000));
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

    it(`large read fails over if it stalls, with ${transport}`, async () => {
      assert.deepEqual(await nodesUsed(options, padding(forever), get), [0, 1]);
    });
  }
});

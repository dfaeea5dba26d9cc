// Name servers that are slow or down.

import assert from "node:assert/strict";
import dns from "node:dns";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { it } from "node:test";
import { Client } from "quorate-client";

type Report = (error: Error | null, found?: dns.LookupAddress[]) => void;

const work = (report: Report) => report(null, [{ address: "127.0.0.1", family: 4 }]);
const fail = (report: Report) => report(Object.assign(new Error("EAI_AGAIN"), { syscall: "getaddrinfo" }));
const hang = () => {};

it("DNS failure affects only uncached names, and is named in the error", async (t) => {
  // Each request needs a new connection, and its rejection shows that it has arrived.
  const server = createServer((_, response) => {
    response.writeHead(400, { connection: "close", "content-type": "application/json" });
    response.end(JSON.stringify({ error: { code: "invalid_argument", message: "arrived" } }));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  const url = `http://db.invalid:${(server.address() as AddressInfo).port}`;
  let nameServer = work;
  t.mock.method(dns, "lookup", (_host: string, _options: unknown, report: Report) => nameServer(report));

  const options = { token: "token", plaintext: true };
  const db = new Client(url, { ...options, timeout: 60_000 });
  for (nameServer of [work, fail, hang]) await assert.rejects(db.get("b", "k"), /arrived/);
  for (nameServer of [fail, hang]) {
    await assert.rejects(new Client(url, { ...options, timeout: 1000 }).get("b", "k"), /DNS/);
  }
});

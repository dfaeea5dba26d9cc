// Where the token may go without TLS.

import assert from "node:assert/strict";
import { it } from "node:test";
import { Client } from "quorate-client";

it("unencrypted address of another machine needs plaintext", () => {
  const hosts = ["LOCALHOST", "127.0.0.2", "[::1]", "[::ffff:127.0.0.1]"];
  const safe = [...hosts.map((host) => `http://${host}:1`), "https://db"];
  new Client(safe, { token: "t" });
  for (const host of ["db", "192.0.2.1", "[2001:db8::1]", "127.0.0.1.example", "localhost.example"]) {
    const urls = [...safe, `http://${host}`];
    assert.throws(() => new Client(urls, { token: "t" }), /plaintext: true/);
    new Client(urls, { token: "t", plaintext: true });
  }
});

it("discovered node gets an unencrypted token only on request", async () => {
  for (const plaintext of [false, true]) {
    const hosts = new Set<string>();
    let failures = 3;
    const fetch = async (url: string) => {
      const { host, pathname } = new URL(url);
      hosts.add(host);
      if (host === "localhost" && pathname !== "/v1/nodes" && failures-- > 0) {
        return new Response("", { status: 502 });
      }
      const body = { found: false, siblings: [], context: "c", nodes: [{ site: "eu", http: "other" }] };
      return Response.json(body, { headers: { "x-quorate-site": "eu" } });
    };
    await new Client("http://localhost", { token: "t", timeout: 900_000, plaintext, fetch }).get("b", "k");
    assert.equal(hosts.has("other"), plaintext);
  }
});

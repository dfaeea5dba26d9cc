// Starts real nodes with `quorate dev`, and proxies in front of them. `QUORATE` names the program.

import { execFile } from "node:child_process";
import { randomInt } from "node:crypto";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { mkdtemp, readFile, rm } from "node:fs/promises";
import { createServer, request, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { buffer } from "node:stream/consumers";
import type { TestContext } from "node:test";
import { promisify } from "node:util";
import { Client, type ClientOptions } from "quorate-client";

/** Long enough for a loaded machine. Tests that wait for a timeout set a short one. */
const TIMEOUT = 60_000;

export class Cluster {
  dir = "";
  urls: string[] = [];
  token = "";

  async start(...flags: string[]): Promise<void> {
    this.dir = await mkdtemp(join(tmpdir(), "quorate-js-"));
    for (let attempt = 1; this.urls.length === 0; attempt++) {
      // Reserve a block of 20 ports by binding its last UDP port, as tests/process/harness/ports.rs does.
      const port = 11_000 + 20 * randomInt(1_000);
      const ports = ["--base-port", port, "--base-http", port + 10, "--base-redis", port + 15].map(String);
      try {
        await once(createSocket("udp4").unref().bind(port + 19, "127.0.0.1"), "listening");
        await this.dev("--fresh", "--detach", ...ports, ...flags);
        this.urls = [10, 11, 12].map((offset) => `http://127.0.0.1:${port + offset}`);
      } catch (error) {
        if (attempt === 5) throw error; // Otherwise, assume a port conflict and retry.
      }
    }
    this.token = await readFile(join(this.dir, "http.token"), "utf8");
  }

  async stop(): Promise<void> {
    await this.dev("stop");
    await rm(this.dir, { recursive: true, maxRetries: 5 });
  }

  async run(...args: string[]): Promise<string> {
    const env = { ...process.env, QUORATE_PROFILE: join(this.dir, "client.toml") };
    return (await promisify(execFile)(process.env.QUORATE ?? "quorate", args, { env })).stdout;
  }

  dev(...args: string[]): Promise<string> {
    return this.run("dev", ...args, "--dir", this.dir);
  }

  client(urls = this.urls, options: Partial<ClientOptions> = {}): Client {
    return new Client(urls, { token: this.token, timeout: TIMEOUT, discover: false, ...options });
  }
}

export interface ProxiedRequest {
  method: string;
  opId: string | undefined;
  isRetry: boolean;
}

/** Runs after the node has handled a request. Returns true to take over the response, false to forward it. */
export type Fault = (proxied: ProxiedRequest, response: ServerResponse) => boolean | Promise<boolean>;

/** Puts a proxy in front of each node, until the test ends. */
export async function proxies(t: TestContext, nodes: string[], fault: Fault) {
  const writes: ProxiedRequest[] = [];
  const start = async (node: string) => {
    const server = createServer((incoming, response) => {
      const { method = "", headers, url = "" } = incoming;
      const opId = headers["x-quorate-op-id"]?.toString();
      const proxied = { method, opId, isRetry: url.includes("retry=true") };
      if (method !== "GET") writes.push(proxied);
      const onward = request(node + url, { method, headers }, async (upstream) => {
        const body = await buffer(upstream);
        if (!(await fault(proxied, response)))
          response.writeHead(upstream.statusCode!, upstream.headers).end(body);
      });
      incoming.pipe(onward).on("error", () => response.destroy());
    });
    await once(server.listen(0, "127.0.0.1"), "listening");
    t.after(() => {
      server.close();
      server.closeAllConnections();
    });
    return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  };
  return { urls: await Promise.all(nodes.map(start)), writes };
}

export const texts = (got: { values: Buffer[] }) => got.values.map(String).sort();

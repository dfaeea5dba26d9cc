// The Node.js transport. Unlike `fetch`, it accepts a CA, owns its sockets, and knows whether a request may
// have been sent. Idle sockets do not keep the process alive. No other module imports from Node.js.

import dns, { type LookupAddress } from "node:dns";
import * as http from "node:http";
import * as https from "node:https";
import type { LookupFunction, Socket } from "node:net";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import type { Exchange, HttpRequest, OnProgress, Reply, Transport } from "./transport.js";

/** Closes idle connections before a proxy does. */
const IDLE_TIMEOUT = 4_000;
/** After this long without a request, the event loop may have been blocked and missed closed sockets. */
const RECHECK_SOCKETS_MS = 100;
/** How long to wait for a lookup before falling back to the cached addresses. */
const DNS_WAIT_MS = 50;

/** Caches the addresses of host names, as a fallback when DNS is slow or down. */
class Resolver {
  readonly #cache = new Map<string, LookupAddress[]>();
  /** At most one lookup per name, because each occupies a thread of Node.js's small pool. */
  readonly #lookups = new Map<string, Promise<LookupAddress[]>>();

  readonly lookup: LookupFunction = (host, { all, hints }, report) => {
    this.#resolve(host, hints).then(
      (found) => (all || !found[0] ? report(null, found) : report(null, found[0].address, found[0].family)),
      (error) => report(error, []),
    );
  };

  isUnresolved(host: string): boolean {
    return this.#lookups.has(host) && !this.#cache.has(host);
  }

  #resolve(host: string, hints: number | undefined): Promise<LookupAddress[]> {
    const fresh =
      this.#lookups.get(host) ?? this.#query(host, hints).finally(() => this.#lookups.delete(host));
    this.#lookups.set(host, fresh);
    const cached = this.#cache.get(host);
    return cached ? Promise.race([fresh.catch(() => cached), sleep(DNS_WAIT_MS, cached)]) : fresh;
  }

  async #query(host: string, hints: number | undefined): Promise<LookupAddress[]> {
    const found = await new Promise<LookupAddress[]>((resolve, reject) => {
      dns.lookup(host, { all: true, hints }, (error, found) => (error ? reject(error) : resolve(found)));
    });
    this.#cache.set(host, found);
    return found;
  }
}

export function socketTransport(ca: string | undefined, maxConnections: number): Transport {
  const resolver = new Resolver();
  const maxFreeSockets = Math.max(maxConnections, 256);
  const options = { keepAlive: true, timeout: IDLE_TIMEOUT, maxFreeSockets, lookup: resolver.lookup };
  const plain = new http.Agent(options);
  const secure = new https.Agent({ ...options, ca });
  for (const agent of [plain, secure]) agent.on("free", (socket: Socket) => socket.on("data", closeIdle));
  let lastSent = 0;

  const dropClosed = async () => {
    if (performance.now() - lastSent > RECHECK_SOCKETS_MS) {
      // Yield twice, so that the event loop polls for I/O and drops sockets that the peer has closed.
      await nextTurn();
      await nextTurn();
    }
    lastSent = performance.now();
  };

  const send = ({ url, method, headers, body }: HttpRequest, onProgress: OnProgress): Exchange => {
    const isSecure = url.startsWith("https:");
    let request: http.ClientRequest | undefined;
    let isConnected = false;
    let isResponding = false;
    let isOver = false;
    const receive = async (): Promise<Reply> => {
      await dropClosed();
      if (isOver) throw new Error("cancelled");
      const agent = isSecure ? secure : plain;
      const sent = (request = (isSecure ? https : http).request(url, { method, headers, agent }));
      sent.on("socket", (socket) => {
        socket.off("data", closeIdle);
        if (sent.reusedSocket) isConnected = true;
        else {
          socket.once(isSecure ? "secureConnect" : "connect", () => (isConnected = true));
          for (const step of ["connect", "secureConnect"]) socket.once(step, () => onProgress());
        }
      });
      sent.on("response", () => (isResponding = true));
      const reply = await readReply(sent.end(body), onProgress);
      // A proxy may reject a body without reading it. The socket cannot be reused then.
      isOver = sent.writableFinished;
      return reply;
    };
    const cancel = () => {
      if (!isOver) request?.destroy();
      isOver = true;
    };
    return { reply: receive(), mayBeSent: () => isConnected, isResponding: () => isResponding, cancel };
  };
  const awaitsDns = (url: string) => resolver.isUnresolved(new URL(url).hostname);
  return { send, awaitsDns, dropClosed, close: () => [plain, secure].forEach((agent) => agent.destroy()) };
}

/** Closes an idle socket that receives data, which means that the peer is about to close it. */
function closeIdle(this: Socket): void {
  this.destroy();
}

function readReply(request: http.ClientRequest, onProgress: OnProgress): Promise<Reply> {
  return new Promise((resolve, reject) => {
    request.on("error", reject).on("response", (response) => {
      const header = (name: string) => response.headers[name]?.toString();
      const { socket } = response;
      const isConnected = () => socket.readable && socket.writable;
      const total = Number(header("content-length"));
      let received = 0;
      let text = "";
      response
        .setEncoding("utf8")
        .on("data", (chunk) => {
          text += chunk;
          received += Buffer.byteLength(chunk);
          onProgress(received / total);
        })
        .on("error", reject)
        .on("end", () => resolve({ status: response.statusCode ?? 0, header, text, isConnected }));
    });
  });
}

// The transport of Node.js. Unlike `fetch`, it takes a CA, owns its sockets, and knows whether a request
// can have left. Idle sockets do not keep the process alive. No other module imports from Node.js.

import dns, { type LookupAddress } from "node:dns";
import * as http from "node:http";
import * as https from "node:https";
import type { LookupFunction, Socket } from "node:net";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import type { Exchange, HttpRequest, Reply, Transport } from "./transport.js";

/** Closes idle connections before a proxy does. */
const IDLE_TIMEOUT = 4_000;
/** After so many milliseconds without a request, the event loop may have been blocked. */
const QUIET = 100;
/** A lookup may take so many milliseconds before the remembered addresses are used. */
const DNS_HEAD_START = 50;

/** Remembers the addresses of host names for the times when DNS is slow or down. */
class Resolver {
  readonly #known = new Map<string, LookupAddress[]>();
  /** One for each name, because a lookup occupies one of the few threads of Node.js. */
  readonly #running = new Map<string, Promise<LookupAddress[]>>();

  readonly lookup: LookupFunction = (host, { all, hints }, report) => {
    this.#resolve(host, hints).then(
      (found) => (all || !found[0] ? report(null, found) : report(null, found[0].address, found[0].family)),
      (error) => report(error, []),
    );
  };

  isAwaited(host: string): boolean {
    return this.#running.has(host) && !this.#known.has(host);
  }

  #resolve(host: string, hints: number | undefined): Promise<LookupAddress[]> {
    const fresh = this.#running.get(host) ?? this.#ask(host, hints).finally(() => this.#running.delete(host));
    this.#running.set(host, fresh);
    const known = this.#known.get(host);
    return known ? Promise.race([fresh.catch(() => known), sleep(DNS_HEAD_START, known)]) : fresh;
  }

  async #ask(host: string, hints: number | undefined): Promise<LookupAddress[]> {
    const found = await new Promise<LookupAddress[]>((resolve, reject) => {
      dns.lookup(host, { all: true, hints }, (error, found) => (error ? reject(error) : resolve(found)));
    });
    this.#known.set(host, found);
    return found;
  }
}

export function overSockets(ca: string | undefined, maxConnections: number): Transport {
  const resolver = new Resolver();
  const maxFreeSockets = Math.max(maxConnections, 256);
  const options = { keepAlive: true, timeout: IDLE_TIMEOUT, maxFreeSockets, lookup: resolver.lookup };
  const plain = new http.Agent(options);
  const secure = new https.Agent({ ...options, ca });
  for (const agent of [plain, secure]) agent.on("free", (socket: Socket) => socket.on("data", drop));
  let lastSent = 0;

  const send = ({ url, method, headers, body }: HttpRequest): Exchange => {
    const isSecure = url.startsWith("https:");
    let request: http.ClientRequest | undefined;
    let isConnected = false;
    let isOver = false;
    const receive = async (): Promise<Reply> => {
      if (performance.now() - lastSent > QUIET) {
        // The loop polls between two turns, and drops the sockets that the peer has closed meanwhile.
        await nextTurn();
        await nextTurn();
        if (isOver) throw new Error("cancelled");
      }
      lastSent = performance.now();
      const agent = isSecure ? secure : plain;
      const sent = (request = (isSecure ? https : http).request(url, { method, headers, agent }));
      sent.on("socket", (socket) => {
        socket.off("data", drop);
        if (sent.reusedSocket) isConnected = true;
        else socket.once(isSecure ? "secureConnect" : "connect", () => (isConnected = true));
      });
      const reply = await replyTo(sent.end(body));
      // A proxy may refuse a body without reading it. Then the socket is of no more use.
      isOver = sent.writableFinished;
      return reply;
    };
    const cancel = () => {
      if (!isOver) request?.destroy();
      isOver = true;
    };
    return { reply: receive(), mayBeSent: () => isConnected, cancel };
  };
  const awaitsDns = (url: string) => resolver.isAwaited(new URL(url).hostname);
  return { send, awaitsDns, close: () => [plain, secure].forEach((agent) => agent.destroy()) };
}

/** Data on an idle socket answers no request: the peer is about to close it. */
function drop(this: Socket): void {
  this.destroy();
}

function replyTo(request: http.ClientRequest): Promise<Reply> {
  return new Promise((resolve, reject) => {
    request.on("error", reject).on("response", (response) => {
      const header = (name: string) => response.headers[name]?.toString();
      let text = "";
      response
        .setEncoding("utf8")
        .on("data", (chunk) => (text += chunk))
        .on("error", reject)
        .on("end", () => resolve({ status: response.statusCode ?? 0, header, text }));
    });
  });
}

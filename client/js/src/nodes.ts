// The client's view of the cluster (site, time and nodes), and the choice of the next node.
//
// The client uses one node until that node fails or is slow, and prefers seeds: the addresses that the caller
// passed. A discovered address may be unreachable or lead to another cluster, so it must pass a probe before
// it gets calls. Nothing runs in the background: calls refresh stale state.

import { bytes } from "./bytes.js";
import { InvalidError, invalid } from "./errors.js";
import { HedgeBudget, Latencies } from "./latency.js";
import { Node, type TrafficClass } from "./node.js";
import { OpIdAllocator } from "./op-ids.js";
import { classifyException, classifyReply, concernsRequest, type Failure, noResponseError } from "./retry.js";
import { now, type Signals, SingleFlight, waitFor } from "./time.js";
import {
  type Exchange,
  fetchTransport,
  type HttpRequest,
  IS_NODE,
  isLarge,
  LARGE_MESSAGE_BYTES,
  type Reply,
  type Transport,
} from "./transport.js";
import type { ClientOptions } from "./types.js";
import { Watchdog, type WatchedNodes } from "./watchdog.js";
import { parse } from "./wire.js";

const NODE_LIST_TTL_MS = 60_000;
/** How long after a node's failure other nodes are preferred. */
const AVOID_FOR_MS = 10_000;
const SLOW_FOR_MAX_MS = 30_000;
const PROBES_MAX = 8;
/** The loopback hosts, as `URL` spells them. DNS could point any other name elsewhere. */
const LOOPBACK = /^(localhost|127(\.\d+){3}|\[::1\]|\[::ffff:7f\w\w:\w+\])$/;

/** How far an attempt that makes progress may exceed its time. */
export interface Extension {
  /** The limit for connecting, a large request, and a slow response. */
  limitMax: number;
  /** Whether a response that keeps arriving may exceed even that. */
  outlastsCall?: boolean;
  /** Set for a batch, which can be split. It gets more time only for a response that will be complete. */
  isDivisible?: boolean;
}

export class Nodes implements WatchedNodes {
  readonly opIds = new OpIdAllocator();
  readonly latencies = new Latencies();
  readonly hedges = new HedgeBudget();
  readonly #options: ClientOptions;
  readonly #transport: Promise<Transport>;
  readonly #discovers: boolean;
  readonly #probing = new SingleFlight<void>();
  /** All known nodes. The most recently failed or slow one is last. */
  #nodes: Node[];
  #site: string | undefined;
  /** Set if a seed turns out to be in a different site from `#site`. */
  #secondSite: string | undefined;
  #listedAt: number | undefined;
  #nextProbe = 0;
  /** The requests in flight that have a body, and when each began. */
  readonly #uploads = new Map<HttpRequest, number>();

  constructor(addresses: unknown[], options: ClientOptions & { maxConnections: number }) {
    const urls = [...new Set(addresses.map(parseBaseUrl))];
    if (urls.length === 0) throw invalid("give the address of at least one node");
    const usesFetch = options.fetch !== undefined || !IS_NODE;
    const ca = options.ca && String(bytes(options.ca));
    if (ca && (usesFetch || urls.some((url) => url.startsWith("http:")))) {
      throw invalid("the ca option needs Node.js and https:// addresses, and cannot be used with fetch");
    }
    this.#options = options;
    const exposed = urls.find((url) => !this.#mayGetToken(url));
    if (exposed) {
      throw invalid(
        `${exposed} would get the token unencrypted; nothing was sent. Use https:// with the same port, ` +
          "or set plaintext: true if a service mesh or a tunnel protects the traffic",
      );
    }
    this.#site = options.site;
    this.#discovers = options.discover ?? urls.every((url) => new URL(url).origin === url);
    this.#nodes = (options.shuffle === false ? urls : shuffled(urls)).map((url) => new Node(url, true));
    this.#transport = usesFetch
      ? Promise.resolve(fetchTransport(options.fetch))
      : import("./sockets.js").then(({ socketTransport }) => socketTransport(ca, options.maxConnections));
  }

  #mayGetToken(url: string): boolean {
    const { protocol, hostname } = new URL(url);
    return protocol === "https:" || LOOPBACK.test(hostname) || this.#options.plaintext === true;
  }

  async close(): Promise<void> {
    (await this.#transport).close();
  }

  /** Returns the nodes that may get calls, the best one first. */
  usable(): Node[] {
    const now = performance.now();
    const rank = ({ avoidUntil = 0, slowUntil, isSeed }: Node) => {
      if (avoidUntil > now) return Number.MAX_VALUE;
      return slowUntil > now ? 2 + slowUntil : Number(!isSeed);
    };
    return this.#nodes.filter((node) => node.isSeed || node.isProbed).sort((a, b) => rank(a) - rank(b));
  }

  /** Returns the best other node. One that has failed ranks last, but may have recovered. */
  alternativeTo(node: Node): Node | undefined {
    return this.usable().find((one) => one !== node && !one.pausedFor("plain"));
  }

  /** Counts the nodes that a call could use, including discovered ones that have not been probed yet. */
  count(): number {
    return this.#nodes.filter((node) => node.isSeed || node.isProbed || node.avoidUntil === undefined).length;
  }

  avoid(node: Node): void {
    node.avoidUntil = performance.now() + AVOID_FOR_MS;
    this.#moveToEnd(node);
  }

  /** Prefers other nodes for a time proportional to the delay, so that the worst node ranks last. */
  markSlow(node: Node, delay: number): void {
    node.slowUntil = Math.max(node.slowUntil, performance.now() + Math.min(100 * delay, SLOW_FOR_MAX_MS));
    this.#moveToEnd(node);
  }

  #moveToEnd(node: Node): void {
    this.#nodes.sort((a, b) => Number(a === node) - Number(b === node));
  }

  recordFailure(node: Node, traffic: TrafficClass, failure: Failure): void {
    if (concernsRequest(failure)) return;
    this.avoid(node);
    if (failure.error.code === "unreachable" || failure.retry === "elsewhere") node.isProbed = false;
    if (failure.retryAfter) node.pauses[traffic] = { until: performance.now() + failure.retryAfter, failure };
  }

  throwIfSitesDiffer(): void {
    if (this.#secondSite === undefined) return;
    const sites = `the addresses span the sites ${this.#site} and ${this.#secondSite}`;
    throw new InvalidError("invalid_argument", `${sites}; list nodes of one site, or set the site option`);
  }

  /** Refreshes the site, time and node list if necessary. On a failure, the caller tries another node. */
  async prepare(node: Node, options: { needsTime: boolean; limit: number; signals: Signals } & Extension) {
    const { needsTime, limit, limitMax, signals } = options;
    // The choice of an operation id depends on which connections are open.
    if (needsTime) await (await this.#transport).dropClosed?.();
    if (this.#listedAt !== undefined && (!needsTime || this.opIds.isFresh())) {
      if (!this.#discovers || performance.now() < this.#listedAt + NODE_LIST_TTL_MS) return undefined;
      this.#listedAt = performance.now(); // Concurrent calls keep using the old list.
    }
    const reply = await node.discovery.join(limitMax, signals, async (signal) => {
      const first = await this.#discover(node, limit, signal, new Watchdog(this, node), { limitMax });
      // If a blocked event loop delayed the response, its cluster time is stale, so fetch it again.
      const isOld = !("error" in first) && first.header("x-quorate-time") && !this.opIds.isFresh();
      return needsTime && isOld ? this.#discover(node, limit, signal) : first;
    });
    this.throwIfSitesDiffer();
    if (reply === undefined)
      return classifyException(await this.#timeoutError(node, limitMax), { mayBeSent: false });
    if ("error" in reply) return { ...reply, maybeApplied: false };
    if (reply.status >= 500 || [408, 421].includes(reply.status))
      return { ...classifyReply(reply), maybeApplied: false };
    // Ignore other statuses: a proxy may forward only data paths, and the call will report real errors.
    this.#listedAt = performance.now();
    return undefined;
  }

  /** Probes several discovered nodes concurrently, until one responds. */
  async probe(limit: number, signals: Signals, except: ReadonlySet<Node>): Promise<void> {
    const unknown = this.#nodes.filter((node) => !node.isSeed && !node.isProbed && !except.has(node));
    const began = performance.now();
    if (unknown.length === 0 || began < this.#nextProbe) return;
    await this.#probing.join(limit, signals, async (signal) => {
      const probes = unknown.slice(0, PROBES_MAX);
      const probeOne = async (node: Node) => {
        const reply = await this.#discover(node, limit * 0.9, signal);
        if ("error" in reply || !membersOf(reply)) throw new Error("not a node of this site");
        node.isProbed = true;
        node.avoidUntil = undefined;
      };
      await Promise.any(probes.map(probeOne)).catch(() => {
        if (signal.aborted) return;
        for (const node of probes) this.avoid(node);
        // Back off, so that calls spend at most a fifth of their time probing addresses that drop packets.
        this.#nextProbe = began + 5 * (performance.now() - began) + 250;
      });
    });
  }

  /** Sends one request, whose `url` is relative to the node. An abort is a failure like any other. */
  async exchange(
    node: Node,
    request: HttpRequest,
    limit: number,
    signals: Signals,
    watchdog?: Watchdog,
    { limitMax, outlastsCall, isDivisible }: Extension = { limitMax: limit },
  ): Promise<Reply | Failure> {
    const transport = await this.#transport;
    const headers = {
      accept: "application/json",
      authorization: `Bearer ${this.#options.token.trim()}`,
      ...(this.#site && { "x-quorate-site": this.#site }),
      ...request.headers,
    };
    const sent = performance.now();
    let exchange: Exchange | undefined;
    const fail = (error: unknown) => classifyException(error, { mayBeSent: exchange?.mayBeSent() ?? false });
    const began = now();
    let extendedLimit = limit;
    let isUpload = isLarge(request);
    let respondingSince: number | undefined;
    const onProgress = (fraction?: number) => {
      const elapsed = now() - began;
      if (fraction !== undefined) {
        respondingSince ??= elapsed;
        const endsInTime = respondingSince + (elapsed - respondingSince) / fraction < limitMax;
        if (isDivisible && !outlastsCall && !endsInTime) return;
      }
      extendedLimit = Math.min(elapsed + limit, outlastsCall && fraction !== undefined ? Infinity : limitMax);
    };
    const deadline = () => {
      // A large request gets all of the time, because buffers hide the progress of an upload. So does one
      // that many small uploads delay, because its retry would queue behind them.
      isUpload ||= now() - began >= limit / 2 && this.#bytesUploadingFor(limit / 2) > LARGE_MESSAGE_BYTES;
      const isExtended = isUpload && !isDivisible && exchange?.mayBeSent();
      return began + Math.max(extendedLimit, isExtended ? limitMax : 0);
    };
    if (request.body) this.#uploads.set(request, began);
    const reply = await waitFor<Reply | Failure>(deadline, signals, (report) => {
      exchange = transport.send({ ...request, url: node.url + request.url, headers }, onProgress);
      const { reply, cancel } = exchange;
      const receive = (received: Reply) => {
        node.respondedAt = performance.now();
        return received;
      };
      reply.then(receive, fail).then(report);
      if (!watchdog || this.#nodes.length === 1) return cancel;
      const stop = watchdog.start(exchange, limit, (end) => report(end instanceof Error ? fail(end) : end));
      return () => {
        stop();
        cancel();
      };
    }).catch(() => fail(new Error("aborted")));
    this.#uploads.delete(request);
    if (reply === undefined) return fail(await this.#timeoutError(node, deadline() - began));
    // A 401 may come from another cluster, so ignore its time and site.
    if ("error" in reply || reply.status === 401) return reply;
    this.opIds.isConnected = reply.isConnected;
    this.opIds.observeTime(reply.header("x-quorate-time"), sent);
    if (node.isSeed) this.#learnSite(reply.header("x-quorate-site"));
    return reply;
  }

  #bytesUploadingFor(ms: number): number {
    const old = [...this.#uploads].filter(([, began]) => now() - began >= ms);
    return old.reduce((sum, [request]) => sum + (request.body?.length ?? 0), 0);
  }

  async #timeoutError(node: Node, limit: number): Promise<Error> {
    if (!(await this.#transport).awaitsDns?.(node.url)) return noResponseError(limit);
    return new Error(`the DNS lookup has not finished in ${Math.round(limit)} ms`);
  }

  #learnSite(seedSite: string | undefined): void {
    if (!seedSite || this.#options.site !== undefined) return;
    this.#site ??= seedSite;
    if (seedSite !== this.#site) this.#secondSite = seedSite;
  }

  async #discover(node: Node, limit: number, signal: AbortSignal, watchdog?: Watchdog, more?: Extension) {
    const request = { method: "GET", url: "/v1/nodes", headers: {} };
    const sent = performance.now();
    const reply = await this.exchange(node, request, limit, [signal], watchdog, more);
    if (!("error" in reply)) this.latencies.record(request.url, performance.now() - sent);
    const members = "error" in reply ? undefined : membersOf(reply);
    if (!members) return reply;
    const known = new Map(this.#nodes.map((one) => [one.url, one]));
    const listed = new Set<string>();
    for (const { site, http } of members) {
      const address = `${new URL(node.url).protocol}//${http}`;
      if (!URL.canParse(address)) continue;
      const url = new URL(address).origin;
      if (known.get(url)?.isSeed) this.#learnSite(site);
      else if (this.#discovers && site === this.#site && this.#mayGetToken(url)) listed.add(url);
    }
    const added = shuffled([...listed].filter((url) => !known.has(url))).map((url) => new Node(url, false));
    this.#nodes = [...this.#nodes.filter((one) => one.isSeed || listed.has(one.url)), ...added];
    return reply;
  }
}

function membersOf(reply: Reply): { site: string; http: string }[] | undefined {
  const members = parse(reply.text)?.nodes;
  return Array.isArray(members) ? members.filter((member) => typeof member?.http === "string") : undefined;
}

function parseBaseUrl(address: unknown): string {
  const url = typeof address === "string" && URL.canParse(address) ? new URL(address) : undefined;
  if (!url || !/^https?:$/.test(url.protocol) || url.href !== url.origin + url.pathname) {
    throw invalid("an address is a string such as http://127.0.0.1:8400, without a user or a query");
  }
  return url.href.replace(/\/+$/, "");
}

function shuffled(urls: string[]): string[] {
  const drawn = urls.map((url) => ({ url, sortKey: Math.random() }));
  return drawn.sort((a, b) => a.sortKey - b.sortKey).map(({ url }) => url);
}

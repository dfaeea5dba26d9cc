// What the client knows of its cluster: the site, the time, the nodes, and which of them to ask next.
//
// The client stays with a node until that node fails. Given addresses come first. A discovered address may
// be out of reach, or lead to another cluster from here, so it gets no call before it has answered a probe.
// Nothing runs in the background: calls refresh what is stale.

import { bytes } from "./bytes.js";
import { InvalidError, invalid } from "./errors.js";
import { Ids } from "./ids.js";
import { broken, type Failure, refusal, silence } from "./retry.js";
import { type Signals, SingleFlight, waitFor, within } from "./time.js";
import {
  type Exchange,
  type HttpRequest,
  IS_NODE,
  overFetch,
  type Reply,
  type Transport,
} from "./transport.js";
import type { ClientOptions } from "./types.js";
import { parse } from "./wire.js";

/** The kinds of requests. Each has its own pool, so that none can starve another. */
export type Lane = "plain" | "wait" | "lock";

const LIST_FRESH_FOR = 60_000;
/** For so many milliseconds after a failure, other nodes are preferred. */
const AVOID_FOR = 10_000;
const PROBES_MAX = 8;

export class Node {
  /** A discovered node has answered a probe, and has been within reach since. */
  isProbed = false;
  /** Undefined while the node is healthy. */
  avoidUntil: number | undefined;
  /** What `Retry-After` has asked for. A node that is full of waiters may still serve plain calls. */
  readonly pauses: { [L in Lane]?: { until: number; failure: Failure } } = {};
  readonly hello = new SingleFlight<Reply | Failure>();

  constructor(
    readonly url: string,
    readonly isGiven: boolean,
  ) {}

  pausedFor(lane: Lane): number {
    return Math.max((this.pauses[lane]?.until ?? 0) - performance.now(), 0);
  }
}

export class Nodes {
  readonly ids = new Ids();
  readonly #options: ClientOptions;
  readonly #transport: Promise<Transport>;
  readonly #discovers: boolean;
  readonly #probing = new SingleFlight<void>();
  /** The node that has failed last is at the end. */
  #all: Node[];
  #site: string | undefined;
  /** Another site in which a given address has turned out to be. */
  #secondSite: string | undefined;
  #listedAt: number | undefined;
  #nextProbe = 0;

  constructor(addresses: unknown[], options: ClientOptions & { maxConnections: number }) {
    const urls = [...new Set(addresses.map(baseOf))];
    if (urls.length === 0) throw invalid("give the address of at least one node");
    const usesFetch = options.fetch !== undefined || !IS_NODE;
    const ca = options.ca && String(bytes(options.ca));
    if (ca && (usesFetch || urls.some((url) => url.startsWith("http:")))) {
      throw invalid("the ca option needs Node.js and https:// addresses, and cannot be used with fetch");
    }
    this.#options = options;
    this.#site = options.site;
    this.#discovers = options.discover ?? urls.every((url) => new URL(url).origin === url);
    this.#all = (options.shuffle === false ? urls : shuffled(urls)).map((url) => new Node(url, true));
    this.#transport = usesFetch
      ? Promise.resolve(overFetch(options.fetch))
      : import("./sockets.js").then(({ overSockets }) => overSockets(ca, options.maxConnections));
  }

  async close(): Promise<void> {
    (await this.#transport).close();
  }

  /** Returns the nodes that may get calls, the best one first. */
  usable(): Node[] {
    const now = performance.now();
    const rank = (node: Node) => ((node.avoidUntil ?? 0) > now ? 2 : Number(!node.isGiven));
    return this.#all.filter((node) => node.isGiven || node.isProbed).sort((a, b) => rank(a) - rank(b));
  }

  /** Returns how many nodes a call may hope for. */
  count(): number {
    return this.#all.filter((node) => node.isGiven || node.isProbed || node.avoidUntil === undefined).length;
  }

  avoid(node: Node): void {
    node.avoidUntil = performance.now() + AVOID_FOR;
    this.#all.sort((a, b) => Number(a === node) - Number(b === node));
  }

  failed(node: Node, lane: Lane, failure: Failure): void {
    this.avoid(node);
    if (failure.error.code === "unreachable" || failure.retry === "elsewhere") node.isProbed = false;
    if (failure.retryAfter) node.pauses[lane] = { until: performance.now() + failure.retryAfter, failure };
  }

  throwIfSitesDiffer(): void {
    if (this.#secondSite === undefined) return;
    const sites = `the addresses span the sites ${this.#site} and ${this.#secondSite}`;
    throw new InvalidError("invalid_argument", `${sites}; list nodes of one site, or set the site option`);
  }

  /** Asks for the site, the time and the nodes, if any is needed. A failure means: try another node. */
  async prepare(node: Node, how: { needsTime: boolean; limit: number; signals: Signals }) {
    const { needsTime, limit, signals } = how;
    if (this.#listedAt !== undefined && (!needsTime || this.ids.isFresh())) {
      if (!this.#discovers || performance.now() < this.#listedAt + LIST_FRESH_FOR) return undefined;
      this.#listedAt = performance.now(); // Other calls go on with the old list.
    }
    const reply = await node.hello.join(limit, signals, async (signal) => {
      const first = await this.#hello(node, limit, signal);
      // An answer that has waited for a blocked event loop tells an old time.
      const isOld = !("error" in first) && first.header("x-quorate-time") && !this.ids.isFresh();
      return needsTime && isOld ? this.#hello(node, limit, signal) : first;
    });
    this.throwIfSitesDiffer();
    if (reply === undefined) return broken(await this.#silence(node, limit), { mayBeSent: false });
    if ("error" in reply) return { ...reply, doubt: false };
    if (reply.status >= 500 || [408, 421].includes(reply.status)) return { ...refusal(reply), doubt: false };
    // A proxy may pass only the paths of data. The call itself will show what else is wrong.
    this.#listedAt = performance.now();
    return undefined;
  }

  /** Probes some discovered nodes at once, until one of them answers. */
  async probe(limit: number, signals: Signals, except: ReadonlySet<Node>): Promise<void> {
    const unknown = this.#all.filter((node) => !node.isGiven && !node.isProbed && !except.has(node));
    const began = performance.now();
    if (unknown.length === 0 || began < this.#nextProbe) return;
    await this.#probing.join(limit, signals, async (signal) => {
      const probes = unknown.slice(0, PROBES_MAX);
      const ask = async (node: Node) => {
        const reply = await this.#hello(node, limit * 0.9, signal);
        if ("error" in reply || !membersOf(reply)) throw new Error("not a node of this site");
        node.isProbed = true;
        node.avoidUntil = undefined;
      };
      await Promise.any(probes.map(ask)).catch(() => {
        if (signal.aborted) return;
        for (const node of probes) this.avoid(node);
        // Calls spend at most a fifth of their time on addresses that swallow packets.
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
    const fail = (error: unknown) => broken(error, { mayBeSent: exchange?.mayBeSent() ?? false });
    const reply = await waitFor<Reply | Failure>(within(limit), signals, (report) => {
      exchange = transport.send({ ...request, url: node.url + request.url, headers });
      exchange.reply.catch(fail).then(report);
      return exchange.cancel;
    }).catch(() => fail(new Error("aborted")));
    if (reply === undefined) return fail(await this.#silence(node, limit));
    // Another cluster refuses the token. Its time and its site are not ours.
    if ("error" in reply || reply.status === 401) return reply;
    this.ids.heard(reply.header("x-quorate-time"), sent);
    if (node.isGiven) this.#learnSite(reply.header("x-quorate-site"));
    return reply;
  }

  async #silence(node: Node, limit: number): Promise<Error> {
    if (!(await this.#transport).awaitsDns?.(node.url)) return silence(limit);
    return new Error(`the DNS lookup has not finished in ${Math.round(limit)} ms`);
  }

  #learnSite(ofGivenNode: string | undefined): void {
    if (!ofGivenNode || this.#options.site !== undefined) return;
    this.#site ??= ofGivenNode;
    if (ofGivenNode !== this.#site) this.#secondSite = ofGivenNode;
  }

  async #hello(node: Node, limit: number, signal: AbortSignal): Promise<Reply | Failure> {
    const reply = await this.exchange(node, { method: "GET", url: "/v1/nodes", headers: {} }, limit, [
      signal,
    ]);
    const members = "error" in reply ? undefined : membersOf(reply);
    if (!members) return reply;
    const known = new Map(this.#all.map((one) => [one.url, one]));
    const listed = new Set<string>();
    for (const { site, http } of members) {
      const address = `${new URL(node.url).protocol}//${http}`;
      if (!URL.canParse(address)) continue;
      const url = new URL(address).origin;
      if (known.get(url)?.isGiven) this.#learnSite(site);
      else if (this.#discovers && site === this.#site) listed.add(url);
    }
    const added = shuffled([...listed].filter((url) => !known.has(url))).map((url) => new Node(url, false));
    this.#all = [...this.#all.filter((one) => one.isGiven || listed.has(one.url)), ...added];
    return reply;
  }
}

function membersOf(reply: Reply): { site: string; http: string }[] | undefined {
  const members = parse(reply.text)?.nodes;
  return Array.isArray(members) ? members.filter((member) => typeof member?.http === "string") : undefined;
}

function baseOf(address: unknown): string {
  const url = typeof address === "string" && URL.canParse(address) ? new URL(address) : undefined;
  if (!url || !/^https?:$/.test(url.protocol) || url.href !== url.origin + url.pathname) {
    throw invalid("an address is a string such as http://127.0.0.1:8400, without a user or a query");
  }
  return url.href.replace(/\/+$/, "");
}

function shuffled(urls: string[]): string[] {
  const drawn = urls.map((url) => ({ url, lot: Math.random() }));
  return drawn.sort((a, b) => a.lot - b.lot).map(({ url }) => url);
}

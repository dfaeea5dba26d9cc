// Sends a request to one node after the other, until it has an answer or its time is over.
//
// A write has one operation id for all attempts. Once an attempt may have been applied, no later refusal
// can turn the result into "not applied", unless the node calls it definite. The client stays with a node
// until that node fails.

import { setTimeout as delay } from "node:timers/promises";
import * as errors from "./errors.js";
import { BadAnswerError, QuorateError, TlsError, UnavailableError, UnknownOutcomeError } from "./errors.js";
import { Ids } from "./ids.js";
import { type Fetch, fetchTrusting } from "./tls.js";
import type { CallOptions, ClientOptions } from "./types.js";
import { bytes, duration, invalid, type Query, searchOf } from "./wire.js";

export interface Call {
  /** Any method but GET is a write. */
  method: "GET" | "PUT" | "POST" | "DELETE";
  path: string;
  /** A field of the answer, so that a proxy's 200 cannot pass for it. Without one, the answer is 204. */
  expect?: string;
  query?: Query;
  headers?: Record<string, string | undefined>;
  body?: Buffer;
  /** How long the node may wait for a change, beyond the timeout. */
  waits?: number;
  /** The id of an earlier call, which this one repeats. */
  opId?: string;
  /** The caller could not send the same write again, so its error names no operation id. */
  unrepeatable?: boolean;
}

export interface Answer<Json> {
  /** Undefined only for the statuses 204 and 304. */
  json: Json;
  text: string;
  etag: string | undefined;
  /** Nodes have made several attempts of the write. */
  resent: boolean;
}

interface Failure {
  error: QuorateError;
  /** The attempt may have been applied. */
  doubt: boolean;
  /** No attempt was applied, and none will be. */
  definite?: boolean;
  /** The write's date is ahead of the cluster's time. */
  early?: boolean;
  /** Where another attempt may succeed: nowhere, on other nodes, on few attempts, or at any time. */
  retry: "never" | "elsewhere" | "few" | "always";
}

const CODES = new Map<string, [typeof QuorateError, Failure["retry"]]>([
  ["unknown_outcome", [UnavailableError, "always"]],
  ["overloaded", [UnavailableError, "always"]],
  ["stale", [UnavailableError, "always"]],
  ["index_building", [UnavailableError, "always"]],
  ["unavailable", [UnavailableError, "few"]],
  ["internal", [QuorateError, "few"]],
  ["not_available_yet", [QuorateError, "never"]],
  ["resync", [QuorateError, "never"]],
  ["conflict", [errors.ConflictError, "never"]],
  ["too_many_siblings", [errors.ConflictError, "never"]],
  ["counter_full", [errors.ConflictError, "never"]],
  ["op_id_reused", [errors.ConflictError, "never"]],
  ["denied", [errors.DeniedError, "never"]],
  ["not_found", [errors.NotFoundError, "never"]],
  ["unknown_bucket", [errors.NotFoundError, "never"]],
  ["unknown_index", [errors.NotFoundError, "never"]],
  ["invalid_argument", [errors.InvalidError, "never"]],
  ["bad_context", [errors.InvalidError, "never"]],
]);
const FEW = 3;
const TIMEOUT = 10_000;
const TIMEOUT_MAX = 86_400_000;
/** Codes of failures in the handshake. Other failures of TLS may come after the request was sent. */
const HANDSHAKE = /CERT|^UNABLE_TO_|^INVALID_(CA|PURPOSE)$|WRONG_VERSION_NUMBER|PACKET_LENGTH_TOO_LONG/;

/** Sleeps, unless the signal ends it with its reason. */
export async function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  await delay(Math.max(ms, 0), undefined, { signal }).catch(() => signal?.throwIfAborted());
}

/** Returns a random pause below a limit that doubles, which spreads many clients best. */
export const backoff = (round: number) => Math.random() * Math.min(10 * 2 ** round, 1_000);

export class Nodes {
  readonly #urls: string[];
  readonly #token: string;
  readonly #timeout: number | undefined;
  readonly #fetch: Fetch;
  readonly #ids = new Ids();
  #current: number;

  constructor(urls: readonly string[], options: ClientOptions) {
    if (urls.length === 0) throw invalid("give the address of at least one node");
    this.#urls = urls.map(baseOf);
    this.#current = Math.floor(Math.random() * urls.length);
    this.#timeout = options?.timeout;
    this.#token = options?.token?.trim() ?? "";
    if (!/^[!-~]+$/.test(this.#token)) throw invalid("the option token needs a token of `quorate tls token`");
    const { ca, fetch: custom } = options;
    if (ca !== undefined && (custom || this.#urls.some((url) => url.startsWith("http:")))) {
      throw invalid("the option ca needs addresses with https://, and excludes the option fetch");
    }
    this.#fetch =
      ca === undefined
        ? (url, init) => (custom ?? fetch)(url, { ...init, redirect: "manual" })
        : fetchTrusting(bytes(ca));
  }

  timeout(options: CallOptions): number {
    const timeout = options.timeout ?? this.#timeout ?? TIMEOUT;
    if (!(timeout > 0 && timeout <= TIMEOUT_MAX)) throw invalid("a timeout is above 0 ms, and at most a day");
    return timeout;
  }

  /** Leaves the node in use, although it has answered. */
  failOver(): void {
    this.#current = (this.#current + 1) % this.#urls.length;
  }

  async send<Json>(call: Call, options: CallOptions): Promise<Answer<Json>> {
    const { signal } = options;
    const isWrite = call.method !== "GET";
    const isOfData = !call.path.startsWith("/v1/");
    let opId = call.opId;
    let isDated = true;
    const makesId = isWrite && isOfData && opId === undefined;
    const headers = this.#headers({ ...call.headers, "x-quorate-op-id": opId });
    const count = this.#urls.length;
    const timeout = this.timeout(options);
    let deadline = performance.now() + timeout;
    const failures = new Map<string, Failure>();
    let doubt = false;
    let few = 0;
    const unknown = (cause: unknown) => new UnknownOutcomeError(call.unrepeatable ? undefined : opId, cause);

    try {
      for (let attempt = 1, at = this.#current; ; attempt++, at = (at + 1) % count) {
        signal?.throwIfAborted();
        const began = performance.now();
        const url = this.#urls[at] as string;
        // A silent node must leave time for others.
        const share = () => Math.max(Math.min(deadline - performance.now(), timeout / Math.min(count, FEW)), 1);
        let unsent: Failure | undefined;
        if (makesId && opId === undefined) {
          const told = this.#ids.isFresh() || (await this.#askTime(url, share(), signal));
          signal?.throwIfAborted();
          isDated = told === true;
          if (typeof told === "object") unsent = told;
          else opId = headers["x-quorate-op-id"] = this.#ids.begin(told);
        }
        const time = share();
        const search = searchOf({
          ...call.query,
          // The node gives up first, because only it can say that nothing was applied.
          timeout: isOfData ? duration(time * 0.8) : undefined,
          // Without the mark, a node takes an id with a recent date for a first attempt.
          retry: opId !== undefined && (doubt || call.opId !== undefined) ? true : undefined,
        });
        const limit = time + (call.waits ?? 0);
        const result = unsent ?? (await this.#attempt<Json>(url, { call, search, headers, limit, signal }));
        const isSettled = "error" in result ? /^(conflict|not_found)$/.test(result.error.code) : !result.resent;
        if (makesId && opId && !doubt && isSettled) this.#ids.end(opId);
        if (!("error" in result)) return result;

        doubt = (doubt || (isWrite && result.doubt)) && !result.definite;
        // While nothing can have been applied, the write may take an id with a better date.
        if (makesId && !doubt && (result.early || !isDated)) {
          opId = undefined;
          if (result.early) result.retry = "few";
        }
        signal?.throwIfAborted();
        if (result.retry === "never") {
          // The key has forgotten the id, so that no repetition can learn the outcome.
          if (result.doubt) opId = undefined;
          throw result.error;
        }
        if (this.#current === at) this.#current = (at + 1) % count;
        failures.set(url, result);
        // Feeds and waiters outlast a missing quorum until their timeout.
        if (result.retry === "few" && call.waits === undefined) few++;
        deadline += Math.min(performance.now() - began, call.waits ?? 0);
        const pause = attempt % count === 0 ? backoff(attempt / count) : 0;
        const isHopeless =
          (few >= Math.max(count, FEW) && !doubt) ||
          (failures.size === new Set(this.#urls).size &&
            [...failures.values()].every((failure) => failure.retry === "elsewhere"));
        // An attempt that the deadline interrupts would turn "not applied" into "unknown".
        if (isHopeless || performance.now() + pause > deadline - timeout / 10) throw summary(failures);
        if (pause > 0) await sleep(pause, signal);
      }
    } catch (error) {
      throw doubt ? unknown(error) : error;
    }
  }

  #headers(given: Record<string, string | undefined>): Record<string, string> {
    const headers: Record<string, string> = {
      accept: "application/json",
      authorization: `Bearer ${this.#token}`,
    };
    for (const [name, value] of Object.entries(given)) {
      if (value === undefined) continue;
      // `fetch` would refuse it too, but in a way that looks like a broken connection.
      if (/[^ -~]/.test(value)) throw invalid(`${name} cannot be ${JSON.stringify(value)}`);
      headers[name] = value;
    }
    return headers;
  }

  async #attempt<Json>(
    url: string,
    how: { call: Call; search: string; headers: Record<string, string>; limit: number; signal?: AbortSignal },
  ): Promise<Answer<Json> | Failure> {
    const { call, search, headers, limit, signal } = how;
    const init = { method: call.method, headers, body: call.body };
    const reply = await this.#exchange(url + call.path + search, init, limit, signal);
    if ("error" in reply) return reply;
    const { response, text } = reply;
    const json = parse(text);
    if (!isAnswer(call, response.status, json)) return refusal(response.status, text);
    const etag = response.headers.get("etag") ?? undefined;
    return { json, text, etag, resent: response.headers.get("x-quorate-resent") !== null };
  }

  /** Returns whether the node knows the cluster's time. After a failure, the write itself was not sent. */
  async #askTime(url: string, limit: number, signal?: AbortSignal): Promise<boolean | Failure> {
    const reply = await this.#exchange(`${url}/health/live`, { method: "GET", headers: {} }, limit, signal);
    return "error" in reply ? { ...reply, doubt: false } : reply.hasTime;
  }

  async #exchange(
    url: string,
    init: Omit<Parameters<Fetch>[1], "signal">,
    limit: number,
    signal?: AbortSignal,
  ): Promise<{ response: Awaited<ReturnType<Fetch>>; text: string; hasTime: boolean } | Failure> {
    const controller = new AbortController();
    const abort = () => controller.abort();
    const timer = setTimeout(abort, limit);
    signal?.addEventListener("abort", abort);
    try {
      const sent = performance.now();
      const response = await this.#fetch(url, { ...init, signal: controller.signal });
      const hasTime = this.#ids.heard(response.headers.get("x-quorate-time"), sent);
      return { response, text: await response.text(), hasTime };
    } catch (error) {
      return broken(controller.signal.aborted ? new Error(`no answer in ${Math.round(limit)} ms`) : error);
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", abort);
    }
  }
}

function baseOf(address: string): string {
  const url = URL.canParse(address) ? new URL(address) : undefined;
  if (!url || !/^https?:$/.test(url.protocol)) {
    throw invalid(`${JSON.stringify(address)} is not an address such as http://127.0.0.1:8400`);
  }
  return url.origin + url.pathname.replace(/\/$/, "");
}

function parse(text: string) {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

function isAnswer(call: Call, status: number, json: Record<string, unknown> | undefined): boolean {
  if (call.expect === undefined) return status === 204;
  if (status === 304) return call.waits !== undefined;
  return (status <= 300 || (status === 404 && json?.found === false)) && json?.[call.expect] !== undefined;
}

function refusal(status: number, text: string): Failure {
  const { code, message, limit, definite } = parse(text)?.error ?? {};
  const known = CODES.get(code);
  if (known && status >= 400) {
    const [Kind, retry] = known;
    const doubt = code === "unknown_outcome";
    const error = new Kind(doubt ? "unavailable" : code, message);
    const early = limit === "future_date";
    return { error, doubt, definite, early, retry: doubt && limit !== undefined ? "never" : retry };
  }
  const said = `status ${status} with ${JSON.stringify(text.slice(0, 80))} is not an answer of Quorate`;
  const error = new BadAnswerError("bad_answer", `${said}; check the address, and any proxy on the way`);
  // Whatever a proxy says, it may have passed the request on.
  return { error, doubt: true, retry: status >= 500 || status === 429 ? "always" : "elsewhere" };
}

/** Judges an exception of `fetch`. Only a failure to connect proves that nothing was sent. */
function broken(thrown: unknown): Failure {
  const causes = rootsOf(thrown);
  const why = causes.map((cause) => String(cause?.message).trim()).join(", ");
  if (causes.every((cause) => HANDSHAKE.test(cause?.code ?? "") || /wrong version number/.test(why))) {
    const advice = "pass the cluster's authority as the option ca, and use a host in the node's certificate";
    const error = new TlsError("tls", `TLS failed (${why}); ${advice}`, { cause: thrown });
    return { error, doubt: false, retry: "elsewhere" };
  }
  const isUnsent = (cause: NodeJS.ErrnoException) =>
    ["connect", "getaddrinfo"].includes(cause?.syscall ?? "") ||
    cause?.code === "UND_ERR_CONNECT_TIMEOUT" ||
    cause?.message === "bad port";
  const error = new UnavailableError("unreachable", why, { cause: thrown });
  return { error, doubt: !causes.every(isUnsent), retry: "always" };
}

/** Returns the innermost causes. A host with several addresses has one for each. */
function rootsOf(error: unknown): NodeJS.ErrnoException[] {
  if (error instanceof AggregateError && error.errors.length > 0) return error.errors.flatMap(rootsOf);
  return error instanceof Error && error.cause ? rootsOf(error.cause) : [error as NodeJS.ErrnoException];
}

/** Returns one error with the last failure of each node. Its kind is that of the most telling one. */
function summary(failures: Map<string, Failure>): QuorateError {
  const all = [...failures.values()].map((failure) => failure.error);
  const reached = all.filter((error) => error.code !== "unreachable");
  const cause = reached.find((error) => error.constructor === UnavailableError) ?? reached[0];
  const each = [...failures].map(([url, failure]) => `\n  ${url}: ${failure.error.message}`).join("");
  if (!cause) {
    const message = `no node answered; check the addresses, and that the nodes run:${each}`;
    return new UnavailableError("unreachable", message, { cause: all[0] });
  }
  const Kind = cause.constructor as typeof QuorateError;
  return new Kind(cause.code, `no node could serve the request:${each}`, { cause });
}

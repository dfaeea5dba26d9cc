// One HTTP request. Node.js sends it through `sockets.ts`; browsers, and the option `fetch`, use `fetch`.

import type { ClientOptions } from "./types.js";

export const IS_NODE = globalThis.process?.versions?.node !== undefined;

export interface HttpRequest {
  url: string;
  method: string;
  headers: Record<string, string>;
  body?: Uint8Array<ArrayBuffer>;
}

export interface Reply {
  status: number;
  header(name: string): string | undefined;
  text: string;
}

export interface Exchange {
  reply: Promise<Reply>;
  /** False only if it is certain that no byte of the request was sent. */
  mayBeSent(): boolean;
  /** True once the headers of the reply have arrived. */
  isResponding(): boolean;
  /** Closes the connection, unless the reply is complete. */
  cancel(): void;
}

export interface Transport {
  send(request: HttpRequest): Exchange;
  /** True while the host of `url` has no address and is being looked up. `fetch` cannot tell. */
  awaitsDns?(url: string): boolean;
  close(): void;
}

export function fetchTransport(custom: ClientOptions["fetch"]): Transport {
  const send = ({ url, ...request }: HttpRequest): Exchange => {
    const controller = new AbortController();
    const { signal } = controller;
    let mayBeSent = true;
    let isResponding = false;
    const receive = async (): Promise<Reply> => {
      try {
        // Bypass the browser's cache, which would serialise concurrent reads of the same URL.
        const init: RequestInit = { ...request, signal, redirect: "manual", cache: "no-store" };
        const response = await (custom ?? fetch)(url, init);
        isResponding = true;
        const header = (name: string) => response.headers.get(name) ?? undefined;
        return { status: response.status, header, text: await response.text() };
      } catch (error) {
        mayBeSent = !rootCauses(error).every(isConnectError);
        throw error;
      }
    };
    const cancel = () => controller.abort();
    return { reply: receive(), mayBeSent: () => mayBeSent, isResponding: () => isResponding, cancel };
  };
  return { send, close() {} };
}

function isConnectError(cause: NodeJS.ErrnoException): boolean {
  return (
    ["connect", "getaddrinfo"].includes(cause?.syscall ?? "") ||
    cause?.code === "UND_ERR_CONNECT_TIMEOUT" ||
    cause?.message === "bad port"
  );
}

/** Returns the innermost causes. A host with several addresses has one for each. */
export function rootCauses(error: unknown): NodeJS.ErrnoException[] {
  if (error instanceof AggregateError && error.errors.length > 0) return error.errors.flatMap(rootCauses);
  return error instanceof Error && error.cause ? rootCauses(error.cause) : [error as NodeJS.ErrnoException];
}

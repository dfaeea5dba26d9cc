// One HTTP request. Node.js sends it through `sockets.ts`; browsers, and the option `fetch`, use `fetch`.

import type { ClientOptions } from "./types.js";

export const IS_NODE = globalThis.process?.versions?.node !== undefined;

export const LARGE_MESSAGE_BYTES = 64 << 10;

export const isLarge = (request?: HttpRequest) => (request?.body?.length ?? 0) > LARGE_MESSAGE_BYTES;

/**
 * Called when more of the reply's body has arrived, with the fraction received so far (`NaN` if unknown).
 * Called without a fraction when a step of connecting has completed, which `fetch` cannot tell.
 */
export type OnProgress = (fraction?: number) => void;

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
  /** Whether the connection that carried the reply is still open. `fetch` cannot tell. */
  isConnected?: () => boolean;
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
  send(request: HttpRequest, onProgress: OnProgress): Exchange;
  /** True while the host of `url` has no address and is being looked up. `fetch` cannot tell. */
  awaitsDns?(url: string): boolean;
  /** Notices the connections that were closed while the event loop was not running. */
  dropClosed?(): Promise<void>;
  close(): void;
}

export function fetchTransport(custom: ClientOptions["fetch"]): Transport {
  const send = ({ url, ...request }: HttpRequest, onProgress: OnProgress): Exchange => {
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
        return { status: response.status, header, text: await readText(response, onProgress) };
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

async function readText(response: Response, onProgress: OnProgress): Promise<string> {
  // The response of a custom `fetch` may have no web stream.
  const reader = response.body?.getReader?.();
  if (!reader) return response.text();
  const decoder = new TextDecoder();
  const total = Number(response.headers.get("content-length") ?? NaN);
  let received = 0;
  let text = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return text + decoder.decode();
    received += value.length;
    onProgress(received / total);
    text += decoder.decode(value, { stream: true });
  }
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

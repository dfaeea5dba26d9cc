// The standard `fetch` has no option for a certificate authority. This is as much of `fetch` as the
// client needs, on `node:https`, which has one.

import { X509Certificate } from "node:crypto";
import type { IncomingMessage } from "node:http";
import { Agent, request } from "node:https";
import { text } from "node:stream/consumers";
import { invalid } from "./wire.js";

export type Fetch = (
  url: string,
  init: { method: string; headers: Record<string, string>; body?: Buffer; signal: AbortSignal },
) => Promise<{ status: number; headers: { get(name: string): string | null }; text(): Promise<string> }>;

export function fetchTrusting(ca: Buffer): Fetch {
  try {
    new X509Certificate(ca);
  } catch {
    throw invalid("ca is not a certificate; pass the content of the authority's PEM file, not its path");
  }
  // The timeout closes idle connections before the node does.
  const agent = new Agent({ ca, keepAlive: true, timeout: 4_000 });
  return async (url, { body, ...init }) => {
    const response = await new Promise<IncomingMessage>((resolve, reject) => {
      request(url, { ...init, agent }, resolve)
        .on("error", reject)
        .end(body);
    });
    return {
      status: response.statusCode ?? 0,
      headers: { get: (name) => response.headers[name]?.toString() ?? null },
      text: () => text(response),
    };
  };
}

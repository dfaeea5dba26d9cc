// Bytes and their encodings.

import { invalid } from "./errors.js";
import type { Bytes } from "./types.js";

export type Binary = Buffer<ArrayBuffer>;

/** Replaces `Buffer` in browsers. Like a `Buffer`, it converts to a string as UTF-8. */
class Utf8Array extends Uint8Array {
  override toString(): string {
    return new TextDecoder("utf-8", { ignoreBOM: true }).decode(this);
  }
}

/** Unlike `instanceof`, this also recognises arrays from other realms, such as a frame or test sandbox. */
export function isBytes(data: unknown): data is Bytes {
  return typeof data === "string" || Object.prototype.toString.call(data) === "[object Uint8Array]";
}

/** Returns a copy, so that retries send the same bytes even if the caller modifies its array. */
export function bytes(data: Bytes): Binary {
  // UTF-8 cannot encode an unpaired surrogate, so different strings would map to the same bytes.
  if (typeof data === "string" && !data.isWellFormed()) {
    throw invalid("a string contains an unpaired surrogate; pass bytes instead");
  }
  if (typeof Buffer === "function") return Buffer.from(data);
  return new Utf8Array(typeof data === "string" ? new TextEncoder().encode(data) : data) as Binary;
}

export const toBase64 = (data: Bytes) => bytes(data).toBase64();

export const fromBase64 = (text: string) => bytes(Uint8Array.fromBase64(text));

export const hex = (number: number, digits: number) => number.toString(16).padStart(digits, "0");

// Bytes and their encodings, with or without the `Buffer` of Node.js.

import { invalid } from "./errors.js";
import type { Bytes } from "./types.js";

export type Binary = Buffer<ArrayBuffer>;

const hasBuffer = typeof Buffer === "function";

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
  if (hasBuffer) return Buffer.from(data);
  return new Utf8Array(typeof data === "string" ? new TextEncoder().encode(data) : data) as Binary;
}

/** Returns one character for each byte. */
export function latin1(data: Bytes): string {
  if (hasBuffer) return bytes(data).toString("latin1");
  return Array.from(bytes(data), (byte) => String.fromCharCode(byte)).join("");
}

export const toBase64 = (data: Bytes) => (hasBuffer ? bytes(data).toString("base64") : btoa(latin1(data)));

export function fromBase64(text: string): Binary {
  if (hasBuffer) return Buffer.from(text, "base64");
  return bytes(Uint8Array.from(atob(text), (char) => char.charCodeAt(0)));
}

export const hex = (number: number, digits: number) => number.toString(16).padStart(digits, "0");

// Bytes and their encodings, with or without the `Buffer` of Node.js.

import { invalid } from "./errors.js";
import type { Bytes } from "./types.js";

export type Binary = Buffer<ArrayBuffer>;

const hasBuffer = typeof Buffer === "function";

/** What a browser gets instead of a `Buffer`. */
class Utf8Array extends Uint8Array {
  override toString(): string {
    return new TextDecoder("utf-8", { ignoreBOM: true }).decode(this);
  }
}

/** Unlike `instanceof`, this knows the arrays of other realms, such as a frame or a test's sandbox. */
export function isBytes(given: unknown): given is Bytes {
  return typeof given === "string" || Object.prototype.toString.call(given) === "[object Uint8Array]";
}

/** Returns a copy, so that each retry sends the same bytes, whatever the caller does with them. */
export function bytes(given: Bytes): Binary {
  // UTF-8 has no form for half of a surrogate pair, so different strings would get the same bytes.
  if (typeof given === "string" && /\p{Surrogate}/u.test(given)) {
    throw invalid("a string contains an unpaired surrogate; pass bytes instead");
  }
  if (hasBuffer) return Buffer.from(given);
  return new Utf8Array(typeof given === "string" ? new TextEncoder().encode(given) : given) as Binary;
}

/** Returns one character for each byte. */
export function latin1(given: Bytes): string {
  if (hasBuffer) return bytes(given).toString("latin1");
  return Array.from(bytes(given), (byte) => String.fromCharCode(byte)).join("");
}

export const toBase64 = (given: Bytes) => (hasBuffer ? bytes(given).toString("base64") : btoa(latin1(given)));

export function fromBase64(text: string): Binary {
  if (hasBuffer) return Buffer.from(text, "base64");
  return bytes(Uint8Array.from(atob(text), (char) => char.charCodeAt(0)));
}

export const hex = (number: number, digits: number) => number.toString(16).padStart(digits, "0");

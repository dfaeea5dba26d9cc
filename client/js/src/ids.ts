// Makes operation ids: UUIDs of version 8 with a date, a writer, and the number of that writer's write.
//
// The date is the cluster's time, as nodes have reported it, advanced by a stopwatch. The wall clock may be
// wrong, and only tells when to ask again. A writer has one write in progress, so a key need only remember
// each writer's last write to recognise every retry.

import { hex } from "./bytes.js";

/** An estimate that no prompt answer has confirmed for so many milliseconds may have drifted. */
const FRESH_FOR = 60_000;
/** An answer that takes more milliseconds gives only a lower bound of the time. */
const PROMPT = 250;
const DATE_DIGITS = 12;
const NUMBER_DIGITS = 4;

/** Returns the date of an id, in Unix milliseconds; 0 if the cluster's time was unknown. */
export const dateOf = (opId: string) => parseInt(opId.slice(0, DATE_DIGITS), 16);

export class Ids {
  /** The cluster's time minus the stopwatch. */
  #offset = 0;
  /** The last answer had the time. */
  #isKnown = false;
  /** The wall clock minus the stopwatch. It grows while the host is suspended. */
  #wallOffset = 0;
  #freshUntil = -Infinity;
  /** The next id of each idle writer, without its date. */
  #idle: string[] = [];

  /** False if the client must ask a node for the time before it dates a write. */
  isFresh(): boolean {
    const now = performance.now();
    if (Math.abs(Date.now() - now - this.#wallOffset) > PROMPT) {
      // The host may have been resumed from a snapshot, as others were.
      this.#idle = [];
      this.#freshUntil = -Infinity;
    }
    return now < this.#freshUntil;
  }

  /** Records the time in the answer to a request that was sent then. */
  heard(time: string | undefined, sent: number): void {
    this.#isKnown = /^\d{1,14}$/.test(time ?? "");
    if (!this.#isKnown) return;
    const now = performance.now();
    // The node has read its clock at some moment of the request. So a slow answer sets nothing back.
    const least = Number(time) - now;
    this.#offset = this.isFresh() ? Math.min(Math.max(this.#offset, least), least + now - sent) : least;
    this.#wallOffset = Date.now() - now;
    if (now - sent <= PROMPT) this.#freshUntil = now + FRESH_FOR;
  }

  /** Takes an idle writer, and returns the id of its next write. */
  begin(): string {
    const date = this.isFresh() || this.#isKnown ? Math.floor(performance.now() + this.#offset) : 0;
    return hex(date, DATE_DIGITS) + (this.#idle.pop() ?? newWriter());
  }

  /** Frees the writer of a write that had one attempt, and a final answer. Others are retired. */
  end(opId: string): void {
    const next = parseInt(opId.slice(-NUMBER_DIGITS), 16) + 1;
    if (next <= 0xffff) this.#idle.push(opId.slice(DATE_DIGITS, -NUMBER_DIGITS) + hex(next, NUMBER_DIGITS));
  }
}

function newWriter(): string {
  const writer = crypto.getRandomValues(new Uint8Array(8));
  writer[0] = 0x80 | (writer[0]! & 0x0f); // The version.
  writer[2] = 0x80 | (writer[2]! & 0x3f); // The variant.
  return Array.from(writer, (byte) => hex(byte, 2)).join("") + hex(0, NUMBER_DIGITS);
}

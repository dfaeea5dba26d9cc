// Makes operation ids: UUIDs of version 8 with a date, a writer, and the number of that writer's write.
//
// The date is the cluster's time, as nodes have reported it, advanced by a stopwatch. The wall clock may be
// wrong, and only tells when to ask again. A writer has one write in progress, so a key need only remember
// each writer's last write to recognise every retry.

import { randomBytes } from "node:crypto";

/** An estimate that no prompt answer has confirmed for so many milliseconds may have drifted. */
const FRESH_FOR = 60_000;
/** An answer that takes more milliseconds gives only a lower bound of the time. */
const PROMPT = 250;
const NUMBER_AT = 14;

export class Ids {
  /** The cluster's time minus the stopwatch. */
  #offset = 0;
  /** The wall clock minus the stopwatch. It grows while the host is suspended. */
  #wallOffset = 0;
  #freshUntil = -Infinity;
  /** The next id of each idle writer, without its date. */
  #idle: Buffer[] = [];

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

  /** Records the time in the answer to a request that was sent then. False if the answer has none. */
  heard(time: string | null, sent: number): boolean {
    if (!/^\d{1,14}$/.test(time ?? "")) return false;
    const now = performance.now();
    // The node has read its clock at some moment of the request. So a slow answer sets nothing back.
    const least = Number(time) - now;
    this.#offset = this.isFresh() ? Math.min(Math.max(this.#offset, least), least + now - sent) : least;
    this.#wallOffset = Date.now() - now;
    if (now - sent <= PROMPT) this.#freshUntil = now + FRESH_FOR;
    return true;
  }

  /** Takes an idle writer, and returns the id of its next write. */
  begin(isDated: boolean): string {
    const id = this.#idle.pop() ?? newWriter();
    id.writeUIntBE(isDated ? Math.floor(performance.now() + this.#offset) : 0, 0, 6);
    return id.toString("hex");
  }

  /** Frees the writer of a write that had one attempt, and a final answer. Others are retired. */
  end(opId: string): void {
    const id = Buffer.from(opId, "hex");
    const number = id.readUInt16BE(NUMBER_AT);
    if (number === 0xffff) return;
    id.writeUInt16BE(number + 1, NUMBER_AT);
    this.#idle.push(id);
  }
}

function newWriter(): Buffer {
  const id = randomBytes(16).fill(0, NUMBER_AT);
  id[6] = 0x80 | (id.readUInt8(6) & 0x0f);
  id[8] = 0x80 | (id.readUInt8(8) & 0x3f);
  return id;
}

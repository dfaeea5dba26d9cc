// Generates operation ids: version 8 UUIDs that hold a timestamp, a writer id and a sequence number.
//
// The timestamp is the cluster time reported by nodes, advanced by the monotonic clock. The wall clock may be
// wrong, and is used only to detect a suspended host. A writer has at most one write in progress, so a key
// can recognise every retry by remembering only each writer's last write.
//
// Copies of a process from one memory snapshot must not share a writer. The only signs of being a copy are
// that time has passed and that the connections are gone, so either discards the idle writers.

import { hex } from "./bytes.js";

/** The estimate of cluster time may have drifted if no fast response has confirmed it for this long. */
const FRESH_FOR_MS = 60_000;
/** A slower response gives only a lower bound on the cluster time. */
const FAST_RESPONSE_MS = 250;
const IDLE_MAX_MS = 5_000;
const TIME_DIGITS = 12;
const SEQUENCE_DIGITS = 4;

/** Returns the timestamp of an id, in Unix milliseconds; 0 if the cluster time was unknown. */
export const timestampOf = (opId: string) => parseInt(opId.slice(0, TIME_DIGITS), 16);

interface IdleWriter {
  /** The next id, without its timestamp. */
  suffix: string;
  isReusable(): boolean;
}

export class OpIdAllocator {
  /** Tells whether the connection of the latest response is still open. Undefined if that is unknown. */
  isConnected: (() => boolean) | undefined;
  /** The cluster time minus the monotonic clock, in milliseconds. */
  #offset = 0;
  /** Whether the last response included the cluster time. */
  #hasTime = false;
  /** The wall clock minus the monotonic clock. It grows while the host is suspended. */
  #wallOffset = 0;
  #freshUntil = -Infinity;
  #idleWriters: IdleWriter[] = [];

  /** False if the client must fetch the cluster time before it allocates an id. */
  isFresh(): boolean {
    const now = performance.now();
    if (Math.abs(Date.now() - now - this.#wallOffset) > FAST_RESPONSE_MS) {
      // The host may be one of several clones resumed from a snapshot, which must not share writer ids.
      this.#idleWriters = [];
      this.#freshUntil = -Infinity;
    }
    return now < this.#freshUntil;
  }

  /** Records the cluster time from a response. `sent` is the request's `performance.now()`. */
  observeTime(time: string | undefined, sent: number): void {
    this.#hasTime = /^\d{1,14}$/.test(time ?? "");
    if (!this.#hasTime) return;
    const now = performance.now();
    // The node read its clock during the request, so clamp the current estimate to that interval.
    const minOffset = Number(time) - now;
    this.#offset = this.isFresh()
      ? Math.min(Math.max(this.#offset, minOffset), minOffset + now - sent)
      : minOffset;
    this.#wallOffset = Date.now() - now;
    if (now - sent <= FAST_RESPONSE_MS) this.#freshUntil = now + FRESH_FOR_MS;
  }

  /** Takes an idle writer, and returns the id of its next write. */
  allocate(): string {
    const time = this.isFresh() || this.#hasTime ? Math.floor(performance.now() + this.#offset) : 0;
    let idle = this.#idleWriters.pop();
    while (idle && !idle.isReusable()) idle = this.#idleWriters.pop();
    return hex(time, TIME_DIGITS) + (idle?.suffix ?? newWriter());
  }

  /** Makes a writer reusable after a single attempt with a final response. Other writers are discarded. */
  release(opId: string): void {
    const next = parseInt(opId.slice(-SEQUENCE_DIGITS), 16) + 1;
    const { isConnected } = this;
    if (next > 0xffff || !isConnected) return;
    const [monotonic, wall] = [performance.now(), Date.now()];
    const isRecent = (age: number) => age >= 0 && age < IDLE_MAX_MS;
    this.#idleWriters.push({
      suffix: opId.slice(TIME_DIGITS, -SEQUENCE_DIGITS) + hex(next, SEQUENCE_DIGITS),
      isReusable: () =>
        isRecent(performance.now() - monotonic) && isRecent(Date.now() - wall) && isConnected(),
    });
  }
}

/** Prefers the kernel's generator. In Node.js, that of `crypto` is in the memory that a snapshot copies. */
function randomBytes(length: number): Uint8Array {
  const random = crypto.getRandomValues(new Uint8Array(length));
  const fs = globalThis.process?.getBuiltinModule?.("node:fs");
  if (!fs || process.platform === "win32") return random;
  let device: number | undefined;
  try {
    fs.readSync((device = fs.openSync("/dev/urandom", "r")), random);
  } catch {
    // A sandbox may hide the device, which leaves the bytes from `crypto`.
  }
  if (device !== undefined) fs.closeSync(device);
  return random;
}

function newWriter(): string {
  const writer = randomBytes(8);
  writer[0] = 0x80 | (writer[0]! & 0x0f); // The UUID version.
  writer[2] = 0x80 | (writer[2]! & 0x3f); // The UUID variant.
  return writer.toHex() + hex(0, SEQUENCE_DIGITS);
}

// Waiting: for a time, a signal, or a result. Each wait removes its timer and its listeners when it ends.
//
// Timeouts run on a clock that stands still while the event loop is blocked. An answer may lie in the socket
// meanwhile, so that time says nothing about a node. Leases use `performance.now`, which never stands still.

/** Any of these ends a wait with its reason. */
export type Signals = readonly (AbortSignal | undefined)[];

/** While anything waits, the clock is read so often. */
const TICK = 50;
/** A longer gap between two readings means that the event loop was blocked. */
const GAP_MAX = 150;

let elapsed = 0;
let lastRead = 0;
let tickedAt = 0;
let waits = 0;
let ticker: ReturnType<typeof setInterval> | undefined;

/** Returns the milliseconds in which the event loop has run. */
export function now(): number {
  const gap = performance.now() - lastRead;
  lastRead += gap;
  // A browser slows the timers of a hidden page, although its loop runs.
  const isHidden = (globalThis as { document?: Document }).document?.hidden;
  elapsed += gap > GAP_MAX && !isHidden ? TICK : gap;
  // Code that starts thousands of calls blocks the loop too, although each call reads the clock.
  if (waits > 0 && !isHidden) elapsed = Math.min(elapsed, tickedAt + GAP_MAX);
  else tickedAt = elapsed;
  return elapsed;
}

/**
 * Waits until `begin` reports a result, or returns undefined at `deadline`, which may move. `begin` must not
 * report before it returns. The function that it returns is called when the wait ends, for whatever reason.
 */
export function waitFor<Result>(
  deadline: () => number,
  signals: Signals,
  begin: (report: (result: Result) => void) => (() => void) | void,
): Promise<Result | undefined> {
  return new Promise((resolve, reject) => {
    throwIfAborted(signals);
    let isOver = false;
    const end = (settle: () => void) => {
      if (isOver) return;
      isOver = true;
      clearTimeout(timer);
      if (--waits === 0) clearInterval(ticker);
      for (const remove of listeners) remove?.();
      cleanUp?.();
      settle();
    };
    const expire = () => {
      const left = deadline() - now();
      if (left > 0) timer = setTimeout(expire, Math.ceil(left));
      else end(() => resolve(undefined));
    };
    const cleanUp = begin((result) => end(() => resolve(result)));
    const listeners = signals.map((one) => one && onAbort(one, () => end(() => reject(one.reason))));
    let timer = setTimeout(expire, Math.max(Math.ceil(deadline() - now()), 0));
    if (waits++ === 0) ticker = setInterval(() => (tickedAt = now()), TICK);
    // `begin` may run the caller's own `fetch`, which may abort.
    for (const one of signals) if (one?.aborted) end(() => reject(one.reason));
  });
}

/** Returns a fixed deadline for `waitFor`. */
export function within(ms: number): () => number {
  const deadline = now() + ms;
  return () => deadline;
}

export const sleep = (ms: number, signals: Signals) => waitFor<void>(within(ms), signals, () => {});

export function throwIfAborted(signals: Signals): void {
  for (const signal of signals) signal?.throwIfAborted();
}

const handlers = new WeakMap<AbortSignal, Set<() => void>>();

function dispatch(this: AbortSignal): void {
  for (const handler of handlers.get(this) ?? []) handler();
}

/** All calls share one listener on a signal: Node.js warns of more than ten, and adds each in linear time. */
export function onAbort(signal: AbortSignal, handler: () => void): () => void {
  const all = handlers.get(signal) ?? new Set();
  if (all.size === 0) signal.addEventListener("abort", dispatch);
  handlers.set(signal, all.add(handler));
  return () => {
    all.delete(handler);
    if (all.size === 0) signal.removeEventListener("abort", dispatch);
  };
}

/** Work that concurrent callers share. It is cancelled when the last of them has left. */
export class SingleFlight<Result> {
  #flight: { callers: Set<(result?: Result) => void>; cancel: AbortController } | undefined;

  /** Joins the work in progress, or begins it. Returns undefined after `ms`, or if the work throws. */
  join(ms: number, signals: Signals, work: (signal: AbortSignal) => Promise<Result>) {
    return waitFor<Result | undefined>(within(ms), signals, (report) => {
      const { callers, cancel } = (this.#flight ??= { callers: new Set(), cancel: new AbortController() });
      if (callers.add(report).size === 1) {
        const land = (result?: Result) => callers.forEach((caller) => caller(result));
        work(cancel.signal).then(land, () => land());
      }
      return () => {
        callers.delete(report);
        if (callers.size > 0) return;
        this.#flight = undefined;
        cancel.abort();
      };
    });
  }
}

// Waits for a deadline, an abort signal or a result. Each wait removes its timer and listeners when it ends.
//
// Timeouts use a clock that pauses while the event loop is blocked, because a response may already be waiting
// in the socket. Leases use `performance.now`, which never pauses.

/** Aborting any of these signals rejects the wait with that signal's reason. */
export type Signals = readonly (AbortSignal | undefined)[];

/** The interval at which the clock is sampled while any wait is pending. */
const TICK_MS = 50;
/** A longer gap between two readings means that the event loop was blocked. */
const GAP_MAX_MS = 150;

let elapsed = 0;
let lastRead = 0;
let tickedAt = 0;
let pendingWaits = 0;
let ticker: ReturnType<typeof setInterval> | undefined;

/** Returns the elapsed milliseconds, excluding time in which the event loop was blocked. */
export function now(): number {
  const gap = performance.now() - lastRead;
  lastRead += gap;
  // Browsers throttle timers on hidden pages, so a gap there does not mean a blocked event loop.
  const isHidden = (globalThis as { document?: Document }).document?.hidden;
  elapsed += gap > GAP_MAX_MS && !isHidden ? TICK_MS : gap;
  // Starting thousands of calls blocks the loop without leaving gaps, so cap the time since the last tick.
  if (pendingWaits > 0 && !isHidden) elapsed = Math.min(elapsed, tickedAt + GAP_MAX_MS);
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
      if (--pendingWaits === 0) clearInterval(ticker);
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
    if (pendingWaits++ === 0) ticker = setInterval(() => (tickedAt = now()), TICK_MS);
    // `begin` may run the caller's custom `fetch`, which may have aborted a signal.
    for (const one of signals) if (one?.aborted) end(() => reject(one.reason));
  });
}

/** Returns a fixed deadline for `waitFor`. */
export function deadlineIn(ms: number): () => number {
  const deadline = now() + ms;
  return () => deadline;
}

export const sleep = (ms: number, signals: Signals) => waitFor<void>(deadlineIn(ms), signals, () => {});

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

/** Shares one execution among concurrent callers. It is cancelled when the last caller stops waiting. */
export class SingleFlight<Result> {
  #flight: { callers: Set<(result?: Result) => void>; cancel: AbortController } | undefined;

  /** Joins the work in progress, or begins it. Returns undefined after `ms`, or if the work throws. */
  join(ms: number, signals: Signals, work: (signal: AbortSignal) => Promise<Result>) {
    return waitFor<Result | undefined>(deadlineIn(ms), signals, (report) => {
      const { callers, cancel } = (this.#flight ??= { callers: new Set(), cancel: new AbortController() });
      if (callers.add(report).size === 1) {
        const notifyAll = (result?: Result) => callers.forEach((caller) => caller(result));
        work(cancel.signal).then(notifyAll, () => notifyAll());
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

/** Lets a test skip ahead. Sockets and short timers stay real, and the clocks and longer timers follow each skip. */

const LONG_MS = 10_000;
const { setTimeout: realSetTimeout, clearTimeout: realClearTimeout } = globalThis;
const realDate = Date.now;
const realHrtime = process.hrtime.bigint;
const realPerformance = performance.now.bind(performance);
const longTimers = new Map<NodeJS.Timeout, { at: number; fire: () => void }>();
let skippedMs = 0;

Date.now = () => realDate() + skippedMs;
process.hrtime.bigint = () => realHrtime() + BigInt(skippedMs) * 1_000_000n;
performance.now = () => realPerformance() + skippedMs;
Object.assign(globalThis, {
  setTimeout(callback: (...args: unknown[]) => void, delayMs = 1, ...args: unknown[]) {
    const timer = realSetTimeout(callback, delayMs, ...args);
    if (delayMs > LONG_MS) longTimers.set(timer, { at: performance.now() + delayMs, fire: () => callback(...args) });
    return timer;
  },
  clearTimeout(timer: NodeJS.Timeout) {
    longTimers.delete(timer);
    realClearTimeout(timer);
  },
});

/** Moves the clocks on, one second at a time, and fires the long timers that come due. */
export function skip(seconds: number): void {
  for (let count = 0; count < seconds; count++) {
    skippedMs += 1_000;
    const due = [...longTimers].filter(([, { at }]) => at <= performance.now());
    for (const [timer, { fire }] of due.sort(([, a], [, b]) => a.at - b.at)) {
      if (!longTimers.has(timer)) continue;
      clearTimeout(timer);
      fire();
    }
  }
}

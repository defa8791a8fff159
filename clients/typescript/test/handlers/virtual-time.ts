/** Replaces the timers and the clock of this process, so that no wait takes real time and a seed repeats. */

import { AsyncResource } from "node:async_hooks";
import os from "node:os";
import timers from "node:timers/promises";

const pending = new Set<Timer>();
let nowMs = 0;

class Timer {
  at = 0;
  readonly context = new AsyncResource("Timer");

  constructor(
    readonly callback: () => void,
    private readonly delayMs: number,
  ) {
    this.refresh();
  }

  refresh(): this {
    this.at = nowMs + Math.ceil(this.delayMs);
    pending.add(this);
    return this;
  }

  unref(): this {
    return this;
  }
}

function sleep(delayMs: number, value?: unknown, { signal }: { signal?: AbortSignal } = {}): Promise<unknown> {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const abort = () => reject(signal?.reason);
    signal?.addEventListener("abort", abort);
    new Timer(() => {
      signal?.removeEventListener("abort", abort);
      resolve(value);
    }, delayMs);
  });
}

Object.assign(globalThis, {
  setTimeout: (callback: () => void, delayMs = 1) => new Timer(callback, delayMs),
  setInterval: () => undefined, // The worker's only interval just keeps its process alive.
  clearTimeout: (timer: Timer) => pending.delete(timer),
});
Object.assign(timers, { setTimeout: sleep });
process.hrtime.bigint = () => BigInt(nowMs) * 1_000_000n;
os.uptime = () => nowMs / 1_000;

/** Fires the next timer whenever nothing else can run, until `work` has ended. The remaining timers never fire. */
export async function runInVirtualTime(work: Promise<unknown>): Promise<void> {
  let hasEnded = false;
  const ended = work.finally(() => {
    hasEnded = true;
  });
  for (await waitUntilIdle(); !hasEnded; await waitUntilIdle()) {
    if (!pending.size) throw new Error("the attempt waits for something that will never happen");
    const next = [...pending].reduce((first, each) => (each.at < first.at ? each : first));
    pending.delete(next);
    nowMs = next.at;
    next.context.runInAsyncScope(next.callback);
  }
  pending.clear();
  await ended;
}

async function waitUntilIdle(): Promise<void> {
  do await timers.setImmediate();
  while (process.getActiveResourcesInfo().includes("Immediate"));
}

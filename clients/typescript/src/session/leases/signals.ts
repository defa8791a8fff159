/** Waits that several signals can end. */

import { setTimeout as sleep } from "node:timers/promises";

/**
 * Calls `work` with a controller that aborts with the first of `signals`.
 *
 * Unlike `AbortSignal.any` in Node 20, this leaves nothing behind in a signal that lives as long as the process.
 */
export async function withAny<T>(
  signals: (AbortSignal | undefined)[],
  work: (any: AbortController) => Promise<T>,
): Promise<T> {
  const any = new AbortController();
  const follow = (): void => {
    for (const each of signals) if (each?.aborted) any.abort(each.reason);
  };
  for (const each of signals) each?.addEventListener("abort", follow);
  follow();
  try {
    return await work(any);
  } finally {
    for (const each of signals) each?.removeEventListener("abort", follow);
  }
}

/** Resolves when the time is over or the signal has aborted. */
export function pause(ms: number, signal: AbortSignal): Promise<void> {
  return sleep(ms, undefined, { signal }).catch(() => {});
}

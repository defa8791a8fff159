/** Waits that several signals can end. */

import { setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

const followers = new WeakMap<AbortSignal, Set<() => void>>();

/** Prepares a signal for thousands of waits. Node scans all listeners to add or remove one, so the waits share one. */
export function shareListener(signal: AbortSignal): void {
  const listeners = new Set<() => void>();
  followers.set(signal, listeners);
  setMaxListeners(0, signal);
  signal.addEventListener("abort", () => {
    for (const listener of listeners) listener();
  });
}

/** Adds a listener, and returns the function that removes it. */
function onAbort(signal: AbortSignal, listener: () => void): () => void {
  const shared = followers.get(signal)?.add(listener);
  if (!shared) signal.addEventListener("abort", listener);
  return () => (shared ? shared.delete(listener) : signal.removeEventListener("abort", listener));
}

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
  const removers = signals.map((each) => each && onAbort(each, follow));
  follow();
  try {
    return await work(any);
  } finally {
    for (const remove of removers) remove?.();
  }
}

/** Resolves when the time is over or a signal has aborted. */
export async function pause(ms: number, ...signals: (AbortSignal | undefined)[]): Promise<void> {
  if (signals.some((each) => each?.aborted)) return;
  await withAny(signals, ({ signal }) => sleep(ms, undefined, { signal })).catch(() => {});
}

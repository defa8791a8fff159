/** Repeats a call that the cluster has not answered. */

import { setTimeout as delay } from "node:timers/promises";
import { Indefinite, Unavailable } from "../../base/errors.js";
import type { Session } from "./types.js";

const RETRY_DELAY_MS = 200;

export function isUnanswered(error: unknown): boolean {
  return error instanceof Indefinite || error instanceof Unavailable;
}

/** Repeats a call until the cluster answers, the session ends, or `hasTime` returns false. */
export async function persist<T>(session: Session, call: () => Promise<T>, hasTime = () => true): Promise<T> {
  for (;;) {
    try {
      return await call();
    } catch (error) {
      if (!isUnanswered(error) || session.signal.aborted || !hasTime()) throw error;
    }
    await delay(RETRY_DELAY_MS, undefined, { signal: session.signal }).catch(() => session.signal.throwIfAborted());
  }
}

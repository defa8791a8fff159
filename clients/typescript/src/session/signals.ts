/** Turns SIGTERM and SIGINT into a graceful shutdown. */

import { constants } from "node:os";
import type { Logger } from "../base/log.js";
import type { Replica } from "./replica.js";

const SIGNALS = ["SIGTERM", "SIGINT"] as const;
const EXIT_DELAY_MS = 500;

/**
 * Stops `replica` on a signal, and aborts its handlers on a second one. Call the result when the replica has stopped.
 *
 * With `forceExit`, a handler that is still running then ends the process, as the signal itself would have done.
 */
export function stopOnSignals(replica: Replica, forceExit: boolean, log: Logger): () => void {
  let first: NodeJS.Signals | undefined;
  const listener = (signal: NodeJS.Signals): void => {
    if (first) replica.abortAll();
    first ??= signal;
    replica.handOver();
    replica.stop();
  };
  for (const signal of SIGNALS) process.on(signal, listener);
  return () => {
    for (const signal of SIGNALS) process.off(signal, listener);
    const signal = first;
    if (!signal || !forceExit || !replica.working) return;
    setTimeout(() => {
      if (!replica.working) return;
      log.error(`the shutdown after ${signal} has timed out because a handler is still running; exiting now`);
      process.exit(128 + constants.signals[signal]);
    }, EXIT_DELAY_MS).unref();
  };
}

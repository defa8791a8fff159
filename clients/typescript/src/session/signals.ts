/** Turns SIGTERM and SIGINT into a graceful shutdown. */

import { constants } from "node:os";
import type { Logger } from "../base/log.js";
import type { Replica } from "./replica.js";

const SIGNALS = ["SIGTERM", "SIGINT"] as const;
const EXIT_DELAY_MS = 500;
/** Launchers such as `npm start` forward signals, so one that is sent to the process group arrives twice. */
const SAME_STOP_MS = 500;
/** The time that other code has to put a removed listener back. */
const PUT_BACK_MS = 1_000;

/** Warns once if other code removes `listener`. Call the result to stop watching. */
function warnOfRemoval(listener: NodeJS.SignalsListener, log: Logger): () => void {
  let timer: NodeJS.Timeout | undefined;
  const check = (): void => {
    const lost = SIGNALS.filter((signal) => !process.listeners(signal).includes(listener));
    if (!lost.length) return;
    stopWatching();
    const problem = `Tenure's signal handler for ${lost.join(" and ")} was removed, as by process.removeAllListeners`;
    const remedy =
      "Turn off the library's signal handling, or stop the agent with run({ handleSignals: false, signal })";
    log.warn(`${problem}, and can no longer start a graceful shutdown. ${remedy}`);
  };
  const onRemoval = (_event: unknown, removed: unknown): void => {
    if (removed !== listener) return;
    clearTimeout(timer);
    timer = setTimeout(check, PUT_BACK_MS).unref();
  };
  const stopWatching = (): void => {
    clearTimeout(timer);
    process.off("removeListener", onRemoval);
  };
  process.on("removeListener", onRemoval);
  return stopWatching;
}

/**
 * Stops `replica` on a signal, and aborts its handlers on a second one. Call the result when the replica has stopped.
 *
 * Signals within half a second are one request. The listener and the process last that long, or a copy would kill it.
 * With `forceExit`, a handler that is still running then ends the process, as the signal itself would have done.
 */
export function stopOnSignals(replica: Replica, forceExit: boolean, log: Logger): () => void {
  let first: NodeJS.Signals | undefined;
  let expectsCopies = false;
  let hasStopped = false;
  const removeIfDone = (): void => {
    if (hasStopped && !expectsCopies) for (const signal of SIGNALS) process.off(signal, listener);
  };
  const endWindow = (): void => {
    expectsCopies = false;
    removeIfDone();
  };
  const listener = (signal: NodeJS.Signals): void => {
    if (expectsCopies) return;
    expectsCopies = true;
    // After a blocked loop, timers run before the waiting signals, and immediates after them.
    setTimeout(() => setImmediate(endWindow), SAME_STOP_MS);
    stopWatching();
    if (first) replica.abortAll();
    first ??= signal;
    replica.handOver();
    replica.stop();
  };
  for (const signal of SIGNALS) process.on(signal, listener);
  const stopWatching = warnOfRemoval(listener, log);
  return () => {
    hasStopped = true;
    stopWatching();
    removeIfDone();
    const signal = first;
    if (!signal || !forceExit || !replica.working) return;
    setTimeout(() => {
      if (!replica.working) return;
      log.error(`the shutdown after ${signal} has timed out because a handler is still running; exiting now`);
      process.exit(128 + constants.signals[signal]);
    }, EXIT_DELAY_MS).unref();
  };
}

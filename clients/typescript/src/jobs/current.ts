/** The run that the calling code belongs to. */

import { AsyncLocalStorage } from "node:async_hooks";
import type { Connection } from "../session/connection/types.js";
import type { Claim } from "./claims.js";
import type { RunContext } from "./context.js";
import type { Entry } from "./reporting/call-log.js";

export interface CurrentRun {
  context: RunContext;
  /** The innermost reported call. */
  entry?: Entry;
  /** The latest call of `run.reserve`. */
  claim?: Claim;
}

/** Stands for AsyncLocalStorage in the published declarations, which must compile without Node's types. */
interface Storage<T> {
  getStore(): T | undefined;
  enterWith(store: T): void;
  run<R, A extends unknown[]>(store: T, callback: (...args: A) => R, ...args: A): R;
}

/** Set in a handler and in everything that it starts. */
export const currentRun: Storage<CurrentRun> = new AsyncLocalStorage<CurrentRun>();

/** The runs whose handlers are running in this process. */
export const activeRuns = new Set<RunContext>();

/** Returns the run to which the cluster links a record: the one whose own key is the longest prefix of `key`. */
export function findRunOfKey(connection: Connection, key: string): RunContext | undefined {
  const prefixOf = (run: RunContext) => run.message.idempotencyKey;
  return [...activeRuns]
    .filter((run) => key.startsWith(`${prefixOf(run)}-`) || key.startsWith(`${prefixOf(run)}/`))
    .sort((one, other) => prefixOf(other).length - prefixOf(one).length)
    .find((run) => run.connection === connection && run.remainingMs() > 0);
}

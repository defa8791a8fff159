/** The run that the calling code belongs to. */

import { AsyncLocalStorage } from "node:async_hooks";
import type { Account } from "../extensions/account.js";
import type { RunContext } from "./context.js";
import type { Entry } from "./reporting/call-log.js";
import type { RunState } from "./state.js";
import type { Calls } from "./unawaited.js";

export interface CurrentRun {
  context: RunContext;
  account: Account;
  calls: Calls;
  state: RunState;
  /** The innermost reported call. */
  entry?: Entry;
}

/** Set in a handler and in everything that it starts. */
export const currentRun = new AsyncLocalStorage<CurrentRun>();

/** The runs whose handlers are running in this process. */
export const activeRuns = new Set<RunContext>();

/** The run that the calling code belongs to. */

import { AsyncLocalStorage } from "node:async_hooks";
import type { RunContext } from "./context.js";
import type { Entry } from "./reporting/call-log.js";
import type { RunState } from "./state.js";

export interface CurrentRun {
  context: RunContext;
  state: RunState;
  /** The innermost reported call. */
  entry?: Entry;
}

/** Set in a handler and in everything that it starts. */
export const currentRun = new AsyncLocalStorage<CurrentRun>();

/** The runs whose handlers are running in this process. */
export const activeRuns = new Set<RunContext>();

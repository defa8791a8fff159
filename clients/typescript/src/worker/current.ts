/** The run that the calling code belongs to. */

import { AsyncLocalStorage } from "node:async_hooks";
import type { Account } from "../costs/account.js";
import type { RunContext } from "./context.js";

/** Set in a handler and in everything that it starts. */
export const currentRun = new AsyncLocalStorage<{ context: RunContext; account: Account }>();

/** Attaches the extensions and the public `Run` to the runs of a worker, which imports none of them. */

import { Account } from "../jobs/account.js";
import type { Wiring } from "../jobs/execution.js";
import { providerErrors } from "../models/providers/deferrals.js";
import { Run } from "./run.js";

export const wiring: Wiring = {
  providers: providerErrors,
  attach(attempt) {
    const account = new Account(attempt);
    return { costs: account, createRun: (state, payload) => new Run(attempt, account, state, payload) };
  },
};

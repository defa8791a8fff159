/** Attaches the extensions and the public `Run` to the runs of a worker, which imports none of them. */

import { Account } from "../extensions/account.js";
import { providerErrors } from "../extensions/providers/deferrals.js";
import type { Wiring } from "../runs/execution.js";
import { Run } from "./run.js";

export const wiring: Wiring = {
  providers: providerErrors,
  attach(attempt) {
    const account = new Account(attempt);
    return { costs: account, createRun: (state, payload) => new Run(attempt, account, state, payload) };
  },
};

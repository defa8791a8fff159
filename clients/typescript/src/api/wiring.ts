/**
 * Loads each part above the session when a program or an occurrence first needs it, and attaches it to the runs.
 *
 * A part is loaded whole, so a shutdown finds all that it needs to stop that part's work. The paths are literal, so
 * that bundlers and file tracers find them.
 */

import { withOwnModules } from "../base/own-modules.js";
import type { RunContext } from "../jobs/context.js";
import type { Extensions } from "../jobs/execution.js";
import type { Job } from "../jobs/worker.js";
import type { Replica } from "../session/replica.js";

export const election = part<typeof import("../election/index.js")>(() => require("../election/index.js"));
export const retirement = part<typeof import("../election/retirement.js")>(() => require("../election/retirement.js"));
export const jobs = part<typeof import("../jobs/index.js") & typeof import("./run.js")>(() => ({
  ...require("../jobs/index.js"),
  ...require("./run.js"),
}));
export const marks = part<typeof import("../base/inputs/marks.js")>(() => require("../base/inputs/marks.js"));
export const durable = part<typeof import("../durable/index.js")>(() => require("../durable/index.js"));
export const providers = part<typeof import("../models/providers/deferrals.js")>(() =>
  require("../models/providers/deferrals.js"),
);
export const metering = part<typeof import("../models/metering/fetch.js")>(() => {
  providers();
  return require("../models/metering/fetch.js");
});

const extensions: Extensions = {
  attachDurable: (attempt) => durable().attach(attempt),
  createRun: (attempt, payload) => new (jobs().Run)(attempt, payload),
  providers: {
    // Only `meteredFetch` and `patient` make the errors that these two look for.
    findOwnError: (error, costs) => providers.loaded?.providerErrors.findOwnError(error, costs),
    isOutage: (error) => providers.loaded?.providerErrors.isOutage(error) ?? false,
    deferralOf: (error) => (error.cause ? providers().deferralOf(error) : undefined),
  },
};

/** Lets a replica serve these jobs. Call it again after each change to them. */
export function serveJobs(replica: Replica, served: ReadonlyMap<string, Job>, slots: number): void {
  replica.worker ??= new (jobs().Worker)(replica, served, slots, extensions);
  replica.wake();
}

/** Returns the run of the calling code. */
export const currentContext = (): RunContext | undefined => jobs.loaded?.currentRun.getStore()?.context;

/** Returns the leader's term of the calling code. */
export const currentTerm = () => election.loaded?.currentTerm.getStore();

function part<T>(load: () => T): { (): T; readonly loaded: T | undefined } {
  function get(): T {
    get.loaded ??= withOwnModules(load);
    return get.loaded;
  }
  get.loaded = undefined as T | undefined;
  return get;
}

/** The entry point of jobs, for api/wiring.ts. */

export { decideApproval, listApprovals } from "./client/approvals.js";
export { deleteBudget, getBudget, setBudget } from "./client/budgets.js";
export { applyJob, cancelOccurrence, deleteJob, editJob, retryJob, triggerJob } from "./client/calls.js";
export { getJob, listJobs, occurrences } from "./client/listing.js";
export { getOccurrence, waitForResult } from "./client/results.js";
export { currentRun, findRunOfKey } from "./current.js";
export { toJobSpec } from "./definitions/definitions.js";
export { acquireLimit } from "./limits.js";
export { checkSchema } from "./schema.js";
export { currentTraceparent } from "./tracing.js";
export { Worker } from "./worker.js";

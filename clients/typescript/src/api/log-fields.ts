/** The current run, for the user's own log records. Apart from current.ts, whose declarations need Node's types. */

import { currentContext } from "./wiring.js";

/**
 * Returns the fields that name the current run in your own log records, or `{}` outside a run.
 *
 * The occurrence is its due time in UTC. A sequence number other than 0 follows after `#`.
 */
export function logFields(): { tenure_job?: string; tenure_occurrence?: string; tenure_attempt?: number } {
  const run = currentContext()?.message;
  if (!run) return {};
  const due = new Date(Number(run.dueWallMs)).toISOString();
  const occurrence = run.sequence ? `${due}#${run.sequence}` : due;
  return { tenure_job: run.job, tenure_occurrence: occurrence, tenure_attempt: run.attempt };
}

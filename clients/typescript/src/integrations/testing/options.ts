/** The job options that the test helpers accept. Any other is rejected, so that no test passes by ignoring it. */

import { isFieldSet } from "@bufbuild/protobuf";
import { InvalidArgument } from "../../base/errors.js";
import { JobMode, type JobSpec, JobSpecSchema } from "../../base/generated/tenure/v1/job_pb.js";
import { inOptionTerms } from "../../jobs/definitions/spec.js";
import type { History } from "./history.js";

/** The helpers apply these, or reject the case in which they would matter. */
const MODELLED = `schedule payload timeout_ms delivery on_holder_loss retry max_cost_micros max_tokens
  starting_deadline_ms mode pause_after_failures interrupt_grace_ms`;
/** These are about due times, bookkeeping and people, and change nothing for one occurrence in a test. */
const IRRELEVANT = `owner runbook_url description labels priority protected jitter_ms misfire_policy catch_up_max
  catch_up_window_ms buffer_max history_count history_age_ms remove_when_over expected_by
  expected_within_ms on_missed on_failure on_recovery estimated_cost_micros estimated_tokens free enabled
  replica_backoff`;
/** These decide when and where a run starts. The helpers start it at once. */
const ABOUT_STARTS = "selector canary limits budget approval overlap_policy concurrent_max";
export const ACCEPTED = new Set([MODELLED, IRRELEVANT, ABOUT_STARTS].flatMap((names) => names.split(/\s+/)));
const ONLY_HANDLER = ", or pass `(run) => handler(run)` to test only the handler";

export function checkCanRun(spec: JobSpec): void {
  const unknown = JobSpecSchema.fields.find((field) => isFieldSet(spec, field) && !ACCEPTED.has(field.name));
  if (unknown) throw unsupported(inOptionTerms(unknown.name), ONLY_HANDLER);
  if (spec.mode === JobMode.SHADOW) throw unsupported("shadow mode", ONLY_HANDLER);
}

/** Rejects a trigger that a cluster would not start without a person. `earlier` has the job's other occurrences. */
export function checkCanTrigger(spec: JobSpec, earlier: readonly History[]): void {
  if (!spec.pauseAfterFailures) return;
  const latest = earlier.slice(-spec.pauseAfterFailures);
  const failures = latest.filter(({ outcome }) => outcome === "failed" || outcome === "retrying").length;
  if (failures >= spec.pauseAfterFailures) {
    throw unsupported("a trigger after pauseAfterFailures has paused the job", ONLY_HANDLER);
  }
}

/** Rejects another attempt after deferrals for which a cluster would miss a scheduled occurrence. */
export function checkStartingDeadline({ spec, run, deferredMs }: History): void {
  const repeats = spec.schedule?.kind.case === "cron" || spec.schedule?.kind.case === "interval";
  const isTriggered = run.sequence !== 0n;
  if (!repeats || isTriggered) return;
  if (spec.startingDeadlineMs && deferredMs >= spec.startingDeadlineMs) {
    throw unsupported("deferrals beyond the job's startingDeadline, which miss the occurrence", ONLY_HANDLER);
  }
}

export function unsupported(what: string, alternative = ""): InvalidArgument {
  const remedy = `Test this against \`tenure dev\`${alternative}`;
  return new InvalidArgument(`the cluster in memory does not support ${what}. ${remedy}`, {
    reason: "NOT_IN_FAKE_CLUSTER",
  });
}

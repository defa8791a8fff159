/** Jobs that are defined in code. Among the agents that serve a job, the newest definition applies. */

import { entries, flag, jobName } from "../../base/arguments.js";
import { defaultActor } from "../../base/audit.js";
import { InvalidArgument, LimitReached, PermissionDenied, TenureError } from "../../base/errors.js";
import type { AppliedJob, JobSpec } from "../../base/generated/tenure/v1/job_pb.js";
import { type Logger, warnOnce } from "../../base/log.js";
import type { CallOptions, Connection, Session } from "../../session/connection/types.js";
import type { AppliedOptions, JobOptions } from "./options.js";
import { LOOKS_LIKE_CRON, unreadable } from "./schedule-text.js";
import { buildSpec, inOptionTerms, rewordWarning } from "./spec.js";

interface Definition {
  readonly name: string;
  readonly options: JobOptions;
}

/** Checks the names and types of the options of `agent.job`. The sidecar checks their values in `deployJobs`. */
export function toJobSpec(name: string, options: JobOptions): JobSpec {
  entries(options, "the options of a job");
  const { replace, ...rest }: JobOptions & AppliedOptions = options;
  flag(replace ?? false, "replace");
  if (name.endsWith("*")) {
    throw new InvalidArgument(`${JSON.stringify(name)} matches many jobs, so it cannot define one: use applyJob`);
  }
  if (rest.after != null) {
    throw new InvalidArgument("after counts from when a job is applied, so only applyJob accepts it");
  }
  if (rest.protected) {
    throw new InvalidArgument("code cannot protect its own job: an operator does that in a job file or with applyJob");
  }
  return buildSpec(rest);
}

/** Applies one definition, and logs each warning once. Skips a warning that a job among `others` is missing. */
export async function applyDefinition(
  session: Session,
  log: Logger,
  job: {
    tenant: string;
    name: string;
    spec: JobSpec;
    expectedRevision?: bigint;
    isEdit?: boolean;
    clearsLimits?: boolean;
  },
  origin: { actor: string; reason?: string; fromCode?: boolean },
  options?: CallOptions,
  others: readonly Definition[] = [],
): Promise<AppliedJob> {
  try {
    const response = await session.call("applyJobs", { jobs: [job], ...origin }, options);
    const applied = response.jobs[0] as AppliedJob;
    for (const warning of applied.warnings) {
      if (others.some(({ name }) => warning.endsWith(`: there is no job ${name} yet`))) continue;
      const message = `job ${JSON.stringify(job.name)}: ${rewordWarning(warning)}`;
      warnOnce(log, `${job.tenant} ${message}`, message);
    }
    return applied;
  } catch (error) {
    if (!(error instanceof InvalidArgument)) throw error;
    const field = error.facts.field ?? "";
    const unit = field.endsWith("_micros") ? " (amounts are in millionths of a dollar)" : "";
    const kind = job.spec.schedule?.kind;
    const isUnreadable =
      inOptionTerms(field) === "schedule" && kind?.case === "cron" && !LOOKS_LIKE_CRON.test(kind.value);
    const message = isUnreadable ? unreadable(kind.value).message : inOptionTerms(error.message);
    throw new InvalidArgument(`job ${JSON.stringify(job.name)}: ${message}${unit}`, {
      reason: error.reason,
      facts: { ...error.facts, field: inOptionTerms(field) },
    });
  }
}

/** The options that a sidecar has accepted before. */
const accepted = new WeakMap<Connection, WeakSet<JobOptions>>();

/**
 * Defines the jobs. Call it in each new session before `serveJobs`, and again after a transient error.
 * Conflicts, quotas and missing permissions are only logged. A definition that was never valid throws `InvalidArgument`.
 */
export async function deployJobs(
  connection: Connection,
  session: Session,
  definitions: readonly Definition[],
  log: Logger,
): Promise<void> {
  const known = accepted.get(connection) ?? new WeakSet();
  accepted.set(connection, known);
  for (const { name, options } of definitions) {
    const label = `job ${JSON.stringify(name)}`;
    const job = {
      tenant: connection.tenant,
      name: jobName(name, connection.tenant),
      spec: toJobSpec(name, options),
      // Without an expected revision, the definition also overwrites what others have changed.
      expectedRevision: options.replace ? undefined : 0n,
      clearsLimits: options.limits?.length === 0,
    };
    try {
      const origin = { actor: defaultActor(), fromCode: true };
      const { differences } = await applyDefinition(session, log, job, origin, undefined, definitions);
      for (const difference of differences) {
        const why = "a newer program or an operator has changed it";
        log.warn(`${label} is not as this program defines it, since ${why}: ${JSON.stringify(difference)}`);
      }
    } catch (error) {
      if (!(error instanceof TenureError)) throw error;
      if (error.reason === "JOB_DELETED") {
        log.warn(`${label} is not created: ${JSON.stringify(error.message)}`);
      } else if (error instanceof LimitReached || error instanceof PermissionDenied) {
        log.error(`${label} is served, but its definition was rejected: ${JSON.stringify(error.message)}`);
      } else if (error instanceof InvalidArgument && known.has(options)) {
        log.error(`${label} keeps its old definition, because the new sidecar rejects this one: ${error.message}`);
      } else {
        throw error;
      }
    }
    known.add(options);
  }
}

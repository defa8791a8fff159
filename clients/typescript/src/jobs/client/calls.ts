/** Applying, editing, triggering and deleting jobs, and retrying and cancelling their occurrences. */

import { checkOptions, entries, groupName, jobName, text, time, whole } from "../../base/arguments.js";
import { audit, CHANGE_OPTIONS, type ChangeOptions, defaultActor } from "../../base/audit.js";
import { now } from "../../base/clock.js";
import { encodeJobValue } from "../../base/codec/values.js";
import { type Duration, toMs } from "../../base/durations.js";
import { InvalidArgument, NotFound, Skipped, TenureError } from "../../base/errors.js";
import { JobService, type Occurrence as OccurrenceMessage } from "../../base/generated/tenure/v1/job_pb.js";
import { type Logger, standardError } from "../../base/log.js";
import type { Connection } from "../../session/connection/types.js";
import { applyDefinition } from "../definitions/definitions.js";
import { editSpec } from "../definitions/edits.js";
import type { AppliedOptions } from "../definitions/options.js";
import { buildSpec, texts } from "../definitions/spec.js";
import { fetchJob, type Occurrence, occurrences, toOccurrence } from "./listing.js";
import { select } from "./results.js";

const NO_GROUPS =
  "this sidecar is too old for group, so nothing was triggered. Upgrade it as docs/operate/upgrade.md describes";

export interface ApplyOptions extends AppliedOptions, Omit<ChangeOptions, "reason"> {
  /** Fails with the reason JOB_REVISION_MISMATCH unless the job has this revision. 0 requires that it does not exist. */
  expectedRevision?: number;
}

/**
 * The options of `agent.editJob`, which are those of `applyJob`. Undefined keeps an option, and `reset` lists those to
 * remove. A null or "" that would change something is rejected. So is `after` if the job recurs, unless `reset` lists
 * "schedule".
 */
export type EditOptions = { [Name in keyof AppliedOptions]?: AppliedOptions[Name] | null } & {
  reset?: readonly (keyof AppliedOptions)[];
} & Pick<ApplyOptions, "expectedRevision"> &
  ChangeOptions;

export interface DeleteOptions extends ChangeOptions {
  /**
   * Also removes the history, steps, effect records and trigger keys, even of a deleted job, and blanks audited
   * arguments. It needs the operator role. With the reason RUN_ACTIVE or JOB_IN_DOUBT, nothing has changed.
   * It rejects with `NotFound` if nothing of the job is left.
   */
  erase?: boolean;
}

export interface TriggerOptions extends ChangeOptions {
  /**
   * With a payload, the occurrence queues behind running ones. Without one, a busy job gets one follow-up, which further
   * calls return until it starts.
   */
  payload?: unknown;
  /**
   * An idempotency key, such as the ID of an order. The occurrence is always queued. A repeat starts nothing: it returns
   * the first occurrence with `repeated` set, or rejects with `RecordMismatch` if the payload differs.
   */
  key?: string;
  /**
   * The triggers of one group, such as "ticket-7", run one at a time, in the order of their arrival. Groups run in
   * parallel. An occurrence that ends without success is held and stops its group, unless its handler has thrown
   * `Permanent` or a person has cancelled or rejected it. Without a payload or a key, triggers share their group's last
   * occurrence until it starts. A name has 1 to 256 bytes.
   */
  group?: string;
  /** How long to keep `key`, at most 90 days. Defaults to 30 days. */
  retention?: Duration;
  /** Throws an error with the reason SKIPPED if the occurrence will not run. By default, that logs a warning. */
  mustRun?: boolean;
  /** Allows one attempt even if the job is paused. */
  despitePause?: boolean;
}

export interface RetryOptions extends ChangeOptions {
  /** Selects the occurrence of a job that is given by name. Defaults to the latest one without success. */
  due?: Date;
  /**
   * Retries nothing, and takes an occurrence or its `ref`. It ends the delay of a deferral. During a run, the handler's
   * own deferral at its end then has no delay. Any other occurrence is returned unchanged. Agents may wake. Attempts, the
   * starting deadline, pauses, approvals, budgets and shared limits still apply.
   */
  wake?: boolean;
  /** Makes all checks and changes nothing. */
  dryRun?: boolean;
  /** Lets an at-most-once occurrence start again. It needs the operator role. */
  repeatAtMostOnce?: boolean;
  /** Confirms that the occurrence did nothing after the backup that was restored. It needs the operator role. */
  nothingSinceBackup?: boolean;
}

/** Creates or updates a job, and returns its revision. A job that runs once removes itself with its history. */
export async function applyJob(
  connection: Connection,
  name: string,
  options: ApplyOptions,
  log: Logger = standardError,
): Promise<number> {
  entries(options, "the options of applyJob"); // Throws unless they are an object.
  const { expectedRevision, actor, signal, ...define } = options;
  checkOptions({ actor, signal }, "applyJob", CHANGE_OPTIONS);
  const spec = buildSpec(define);
  if (spec.schedule?.kind.case?.startsWith("once")) spec.removeWhenOver = define.removeWhenOver ?? true;
  const job = {
    tenant: connection.tenant,
    name: jobName(name, connection.tenant),
    spec,
    expectedRevision: expectedRevision == null ? undefined : BigInt(whole(expectedRevision, "expectedRevision")),
    clearsLimits: define.limits?.length === 0,
  };
  const origin = { actor: actor ?? defaultActor() };
  const session = await connection.session({ signal });
  const applied = await applyDefinition(session, log, job, origin, { signal });
  return Number(applied.revision);
}

/** Applies changes to the stored definition under its revision, and starts again after somebody else's change. */
export async function editJob(
  connection: Connection,
  log: Logger,
  name: string,
  options: EditOptions,
): Promise<number> {
  entries(options, "the options of editJob"); // Throws unless they are an object.
  const { expectedRevision, actor, reason, signal, reset = [], ...changes } = options;
  checkOptions({ actor, reason, signal }, "editJob", CHANGE_OPTIONS);
  const deadline = now() + (connection.settings?.timeoutMs ?? 0);
  for (;;) {
    const found = await fetchJob(connection, name, signal);
    const { tenant, name: own, revision } = found;
    if (expectedRevision != null && whole(expectedRevision, "expectedRevision") !== Number(revision)) {
      const message = `job ${JSON.stringify(own)} has revision ${revision}, not ${expectedRevision}: read it again`;
      throw new TenureError(message, { reason: "JOB_REVISION_MISMATCH", facts: { job: own } });
    }
    const spec = editSpec(found, changes, texts(reset, "reset"));
    const job = { tenant, name: own, spec, expectedRevision: revision, isEdit: true };
    try {
      const session = await connection.session({ signal });
      const applied = await applyDefinition(session, log, job, audit(options, "changed"), { signal });
      return Number(applied.revision);
    } catch (error) {
      const isConflict = error instanceof TenureError && error.reason === "JOB_REVISION_MISMATCH";
      if (!isConflict || now() >= deadline) throw error;
    }
  }
}

/** Triggers a job, and returns the occurrence that will do the work, without waiting for it. Its keys are new. */
export async function triggerJob(
  connection: Connection,
  log: Logger,
  name: string,
  options: TriggerOptions = {},
  traceparent = "",
): Promise<Occurrence> {
  checkOptions(options, "triggerJob", {
    payload: "any",
    key: "string",
    group: "any",
    retention: "any",
    mustRun: "boolean",
    despitePause: "boolean",
    ...CHANGE_OPTIONS,
  });
  const { payload, key, retention, mustRun, signal } = options;
  if (retention != null && key === undefined) {
    throw new InvalidArgument("retention is how long a key is kept: pass a key, or omit it");
  }
  const retentionMs = retention == null ? undefined : BigInt(toMs(retention, "retention"));
  const request = {
    name: jobName(name, connection.tenant),
    payload: payload == null ? undefined : encodeJobValue(payload, "payload"),
    group: groupName(options.group),
    despitePause: options.despitePause,
    traceparent,
    ...audit(options, "triggered"),
  };
  const sent =
    key === undefined
      ? connection.unary(JobService.method.triggerJob, { ...request, followUp: !request.payload }, { signal })
      : connection.unary(JobService.method.triggerJobOnce, { ...request, key, retentionMs }, { signal });
  const response = await sent.catch((error) => {
    const isTooOld = request.group && error instanceof InvalidArgument && error.reason === "UNKNOWN_FIELD";
    throw isTooOld ? new InvalidArgument(NO_GROUPS, { reason: error.reason, facts: error.facts }) : error;
  });
  const repeated = "repeated" in response && response.repeated;
  const found = { ...toOccurrence(response.occurrence as OccurrenceMessage), repeated };
  if (found.state === "skipped" || found.state === "missed") {
    const message = `job ${JSON.stringify(found.job)} was triggered, but will not run: ${found.state} (${found.reason})`;
    if (mustRun) throw new Skipped(message, { reason: "SKIPPED", facts: { state: found.state, why: found.reason } });
    log.warn(message);
  }
  return found;
}

/**
 * Returns the job's latest occurrence without success. If only other occurrences are due at `due`, this returns one of
 * them, so that the sidecar explains the rejection.
 */
async function findUnsuccessful(connection: Connection, job: string, options: RetryOptions): Promise<Occurrence> {
  if (job.endsWith("*")) {
    throw new InvalidArgument("retryJob continues one occurrence: list a pattern with occurrences(), and retry each");
  }
  const dueMs = options.due == null ? undefined : time(options.due, "due");
  let atDue: Occurrence | undefined;
  for await (const each of occurrences(connection, job, { signal: options.signal })) {
    if (each.job !== job) continue;
    if (dueMs !== undefined && each.due.getTime() !== dueMs) continue;
    if (["failed", "skipped", "missed", "cancelled", "unknown"].includes(each.state)) return each;
    if (dueMs !== undefined) atDue = each;
  }
  if (atDue) return atDue;
  const which = options.due ? `that was due at ${options.due.toISOString()}` : "that ended without success";
  throw new NotFound(`job ${JSON.stringify(job)} has no occurrence ${which}`, { reason: "OCCURRENCE_NOT_FOUND" });
}

/** Continues an occurrence that ended without success. It keeps its keys, payload, checkpoint, steps and effects. */
export async function retryJob(
  connection: Connection,
  job: string | Occurrence,
  options: RetryOptions = {},
): Promise<Occurrence> {
  const flags = { dryRun: "boolean", repeatAtMostOnce: "boolean", nothingSinceBackup: "boolean" } as const;
  checkOptions(options, "retryJob", { due: "any", wake: "boolean", ...flags, ...CHANGE_OPTIONS });
  if (options.wake) return wake(connection, job, options);
  const isOccurrence = typeof job === "object" && job !== null;
  if (isOccurrence && options.due != null) {
    throw new InvalidArgument("an occurrence has its own due time: pass due only with the name of a job");
  }
  const found = isOccurrence ? job : await findUnsuccessful(connection, jobName(job, connection.tenant), options);
  const request = {
    job: text(found.job, "occurrence.job"),
    dueWallMs: BigInt(time(found.due, "occurrence.due")),
    sequence: BigInt(whole(found.sequence, "occurrence.sequence", Number.MAX_SAFE_INTEGER)),
    attempt: whole(found.attempt, "occurrence.attempt"),
    dryRun: options.dryRun,
    repeatAtMostOnce: options.repeatAtMostOnce,
    nothingSinceBackup: options.nothingSinceBackup,
    ...audit(options, "retried"),
  };
  const response = await connection.unary(JobService.method.retryOccurrence, request, { signal: options.signal });
  return toOccurrence(response.occurrence as OccurrenceMessage);
}

async function wake(connection: Connection, occurrence: Occurrence | string, options: RetryOptions) {
  const { dryRun, signal } = options;
  if (options.due != null || options.repeatAtMostOnce || options.nothingSinceBackup) {
    throw new InvalidArgument("wake excludes due, repeatAtMostOnce and nothingSinceBackup: leave them out");
  }
  const which = select(occurrence, undefined, connection.tenant, "wake needs one occurrence, as triggerJob returns it");
  const request = { ...which, wake: true, dryRun, ...audit(options, "woken") };
  const response = await connection.unary(JobService.method.retryOccurrence, request, { signal });
  return toOccurrence(response.occurrence as OccurrenceMessage);
}

export async function cancelOccurrence(
  connection: Connection,
  occurrence: Occurrence | string,
  options: ChangeOptions = {},
): Promise<Occurrence> {
  checkOptions(options, "cancelOccurrence", CHANGE_OPTIONS);
  const request = { ...select(occurrence, undefined, connection.tenant), ...audit(options, "changed") };
  const response = await connection.unary(JobService.method.interruptRun, request, { signal: options.signal });
  return toOccurrence(response.occurrence as OccurrenceMessage);
}

/** Deletes a job, cancels its pending occurrences and interrupts its runs. */
export async function deleteJob(connection: Connection, name: string, options: DeleteOptions = {}): Promise<void> {
  checkOptions(options, "deleteJob", { erase: "boolean", ...CHANGE_OPTIONS });
  const { erase, signal } = options;
  const request = { name: jobName(name, connection.tenant), erase, ...audit(options, "deleted") };
  await connection.unary(JobService.method.deleteJob, request, { signal });
}

/** Paged listing of jobs and occurrences. */

import { checkOptions, groupName, jobName, time, wrongValue } from "../../base/arguments.js";
import { type Duration, toMs } from "../../base/durations.js";
import * as pb from "../../base/generated/tenure/v1/job_pb.js";
import type { Connection } from "../../session/connection/types.js";
import { readOptions } from "../definitions/edits.js";
import type { AppliedOptions } from "../definitions/options.js";
import { pages } from "./pages.js";

/**
 * One of pending, running, retrying, succeeded, failed, skipped, missed, cancelled and unknown. A repeated trigger can
 * also return "forgotten": the occurrence has left the history, and `reason` and `ended` say how and when it ended.
 */
export type OccurrenceState = Lowercase<Exclude<keyof typeof pb.OccurrenceState, "UNSPECIFIED">> | "forgotten";

/** An occurrence of a job and its outcome. */
export interface Occurrence {
  readonly job: string;
  readonly due: Date;
  /** Distinguishes occurrences with the same due time. */
  readonly sequence: number;
  /** Identifies the occurrence for `waitForResult`, in any process and in either client. */
  readonly ref: string;
  readonly state: OccurrenceState;
  readonly reason: string;
  readonly attempt: number;
  readonly runId: string;
  readonly error: string;
  readonly ended: Date | undefined;
  /** The number of consecutive missed due times that this entry stands for. */
  readonly count: number;
  /** True if the occurrence is held for review: its outcome is unknown, or it stops its group. */
  readonly held: boolean;
  /** The trigger's group, if it has one. */
  readonly group?: string;
  readonly cost: { usd: number; tokens: number };
  readonly approvalId: string;
  /** True while the occurrence cannot start, because its budget has too little left. */
  readonly waitsForBudget?: boolean;
  /** True if `retryJob` can continue the occurrence. Otherwise `whyNoRetry` has the reason. */
  readonly canRetry: boolean;
  readonly whyNoRetry: string;
  /** True if the occurrence may have run after the backup from which the cluster was restored. */
  readonly restored: boolean;
  readonly retries: number;
  /** The step results that were evicted or never stored, if any. A retry runs those steps again. */
  readonly lostSteps: string;
  /** True if `triggerJob` started nothing, because an earlier call with the same key created this occurrence. */
  readonly repeated: boolean;
  /** The latest state of `run.checkpoint`. Only `getOccurrence` sets it. */
  readonly checkpoint?: unknown;
}

/** The current state of a job. */
export interface JobInfo {
  readonly name: string;
  readonly revision: number;
  readonly owner: string;
  readonly runbookUrl: string;
  readonly scheduleText: string;
  readonly nextDue: Date | undefined;
  readonly switchId: string;
  readonly pending: number;
  readonly running: number;
  readonly workers: number;
  readonly freeSlots: number;
  readonly warnings: readonly string[];
  readonly cost: { usd: number; tokens: number };
  /** The definition, with its defaults, and with durations in milliseconds. Only `getJob` sets it. */
  readonly options?: AppliedOptions & { anchor?: Date; start?: Date; end?: Date };
}

/** The options of `agent.occurrences`. */
export interface OccurrenceFilter {
  state?: OccurrenceState | readonly OccurrenceState[];
  /** Selects the occurrences that ended since a time, or within a duration such as "2h". */
  since?: Date | Duration;
  /** Selects the occurrences that are held for review. */
  heldOnly?: boolean;
  /** Selects the triggers of one group. */
  group?: string;
  signal?: AbortSignal;
}

const PAGE_SIZE = 100;
const STATES = pb.OccurrenceStateSchema.values.map((each) => each.localName.toLowerCase());

const dateOf = (wallMs: bigint): Date | undefined => (wallMs ? new Date(Number(wallMs)) : undefined);
const costOf = (cost?: pb.Cost) => ({ usd: Number(cost?.usdMicros ?? 0) / 1e6, tokens: Number(cost?.tokens ?? 0) });

/** A state that only a newer sidecar knows is named by its number. */
function nameOfState(state: pb.OccurrenceState): OccurrenceState {
  if (!state) return "forgotten";
  return (STATES[state] ?? String(state)) as OccurrenceState;
}

function numberOfState(name: OccurrenceState): pb.OccurrenceState {
  const number = STATES.indexOf(name);
  if (number > pb.OccurrenceState.UNSPECIFIED) return number;
  throw wrongValue("state", `one of ${STATES.slice(1).join(", ")}`, name);
}

export function toOccurrence(message: pb.Occurrence): Occurrence {
  const { job, reason, attempt, runId, error, held, approvalId, canRetry, whyNoRetry, restored, retries } = message;
  return {
    job,
    reason,
    attempt,
    runId,
    error,
    held,
    approvalId,
    canRetry,
    whyNoRetry,
    restored,
    retries,
    waitsForBudget: message.waitsForBudget ?? false,
    lostSteps: message.lostSteps,
    ...(message.group && { group: message.group }), // An empty one would change the digests of stored calls.
    repeated: false,
    ref: `${job}@${message.dueWallMs}.${message.sequence}`,
    due: new Date(Number(message.dueWallMs)),
    sequence: Number(message.sequence),
    state: nameOfState(message.state),
    ended: dateOf(message.endedWallMs),
    count: Number(message.count),
    cost: costOf(message.cost),
  };
}

function toJobInfo(message: pb.Job): JobInfo {
  const { name, scheduleText, switchId, pending, running, workers, freeSlots, warnings } = message;
  return {
    name,
    scheduleText,
    switchId,
    pending,
    running,
    workers,
    freeSlots,
    warnings,
    revision: Number(message.revision),
    owner: message.spec?.owner ?? "",
    runbookUrl: message.spec?.runbookUrl ?? "",
    nextDue: dateOf(message.nextDueWallMs),
    cost: costOf(message.cost?.total),
  };
}

/** Returns whether `name` matches `pattern`, in which `*` stands for any text. */
export function matches(name: string, pattern: string): boolean {
  const [first = "", ...parts] = pattern.split("*");
  const last = parts.pop();
  const hasWildcard = last !== undefined;
  if (!hasWildcard) return name === pattern;
  if (!name.startsWith(first)) return false;
  let position = first.length;
  for (const part of parts) {
    const found = name.indexOf(part, position);
    if (found < 0) return false;
    position = found + part.length;
  }
  return name.slice(position).endsWith(last);
}

export async function fetchJob(connection: Connection, name: string, signal?: AbortSignal) {
  const request = { name: jobName(name, connection.tenant) };
  const found = await connection.unary(pb.JobService.method.getJob, request, { signal });
  const job = found.job as pb.Job & { spec: pb.JobSpec };
  return { ...job, reminderWaits: found.reminderWaits };
}

export async function getJob(connection: Connection, name: string, options: { signal?: AbortSignal } = {}) {
  checkOptions(options, "getJob", { signal: "signal" });
  const job = await fetchJob(connection, name, options.signal);
  return { ...toJobInfo(job), options: readOptions(job.spec) };
}

/** Yields the jobs that match a pattern such as "digest-*", sorted by name. */
export async function* listJobs(
  connection: Connection,
  pattern = "*",
  options: { signal?: AbortSignal } = {},
): AsyncGenerator<JobInfo, void> {
  checkOptions(options, "listJobs", { signal: "signal" });
  const own = jobName(pattern, connection.tenant);
  const request = { prefix: own.split("*")[0], pageSize: PAGE_SIZE };
  const fetch = (pageToken: string) =>
    connection.unary(pb.JobService.method.listJobs, { ...request, pageToken }, options);
  for await (const page of pages(fetch)) yield* page.jobs.filter((job) => matches(job.name, own)).map(toJobInfo);
}

/** Yields the occurrences of a job or a pattern, sorted by job and then newest first. */
export async function* occurrences(
  connection: Connection,
  job: string,
  filter: OccurrenceFilter = {},
): AsyncGenerator<Occurrence, void> {
  checkOptions(filter, "occurrences", {
    state: "any",
    since: "any",
    heldOnly: "boolean",
    group: "any",
    signal: "signal",
  });
  const own = jobName(job, connection.tenant);
  const states = [filter.state ?? []].flat().map(numberOfState);
  const since = filter.since ?? new Date(0);
  const sinceMs = since instanceof Date ? time(since, "since") : Date.now() - toMs(since, "since");

  // A request can select only a prefix and one state. The filters below do the rest.
  const jobs = own.includes("*") ? { jobPrefix: own.split("*")[0] } : { job: own };
  const request = {
    ...jobs,
    state: states.length === 1 ? states[0] : undefined,
    heldOnly: filter.heldOnly,
    group: groupName(filter.group),
    endedSinceWallMs: BigInt(Math.max(sinceMs, 0)),
    pageSize: PAGE_SIZE,
  };
  const fetch = (pageToken: string) =>
    connection.unary(pb.JobService.method.listOccurrences, { ...request, pageToken }, { signal: filter.signal });
  for await (const page of pages(fetch)) {
    yield* page.occurrences
      .filter((each) => matches(each.job, own))
      .filter((each) => !states.length || states.includes(each.state))
      .map(toOccurrence);
  }
}

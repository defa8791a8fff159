/** Runs a handler in a test, through the real worker and without a cluster. */

/// <reference lib="esnext.disposable" preserve="true" />

import { create } from "@bufbuild/protobuf";
import type { Agent } from "../../api/agent.js";
import { registered, registeredLeaders } from "../../api/registry.js";
import type { Handler } from "../../api/run.js";
import { durable, election, jobs, metering, serveJobs } from "../../api/wiring.js";
import { checkOptions, groupName } from "../../base/arguments.js";
import { readJson } from "../../base/codec/json.js";
import { decodeResult, decodeValue, encodeJobValue, encodeValue } from "../../base/codec/values.js";
import { type Duration, toMs } from "../../base/durations.js";
import { ApprovalRejected, InvalidArgument } from "../../base/errors.js";
import {
  type JobSpec,
  JobSpecSchema,
  type Occurrence,
  OccurrenceState,
  ResultType,
} from "../../base/generated/tenure/v1/job_pb.js";
import { type Logger, silent, standardError } from "../../base/log.js";
import { toJobSpec } from "../../jobs/definitions/definitions.js";
import { checkSchema, type Schema } from "../../jobs/schema.js";
import { findHandler, type Job } from "../../jobs/worker.js";
import { Replica } from "../../session/replica.js";
import { History } from "./history.js";
import { JobSidecar } from "./job-sidecar.js";
import type { End, Outcome } from "./lifecycle.js";
import { type Crashes, MemoryCluster } from "./memory.js";
import { checkCanRun, checkStartingDeadline, unsupported } from "./options.js";
import { Store } from "./store.js";
import type { Triggered } from "./triggered.js";

export { type RunLeaderOptions, runLeader } from "./leaders.js";

// A test runner may reset its own registry of modules. A part loaded after that would have other error classes.
for (const load of [election, jobs, durable, metering]) load();

const TIMEOUT_MS = 3_600_000;
const UNCOUNTED_MAX = 100;
const ATTEMPTS_DEFAULT = 3;
const CRASHES = ["crashAfter", "crashInStep", "crashInEffect"] as const;
const OUTCOMES: Partial<Record<HandlerResult["state"], OccurrenceState>> = {
  succeeded: OccurrenceState.SUCCEEDED,
  held: OccurrenceState.UNKNOWN,
  deferred: OccurrenceState.RETRYING,
};
const STATES: Record<Outcome, HandlerResult["state"]> = {
  succeeded: "succeeded",
  failed: "failed",
  held: "held",
  unknown: "failed",
  retrying: "retrying",
  deferred: "deferred",
  stopped: "retrying",
  crashed: "crashed",
  asked: "retrying",
  replayed: "retrying",
};
const fakedCalls = new WeakSet<object>();

/** If the handler was passed to `agent.job`, then `job`, `schema`, `payload`, `zone` and `timeout` come from there. */
export interface RunHandlerOptions<Payload = unknown> extends Crashes {
  payload?: unknown;
  schema?: Schema<Payload>;
  /**
   * The maximum number of attempts. The next one starts at once after a failure, a deferral or a crash. One that ends in
   * an approval request, or only replays caught errors, does not count. Defaults to 1.
   */
  attempts?: number;
  job?: string;
  /** The value of `run.group`. To test a group's order and holds, trigger the job with `fakeJobs`. */
  group?: string;
  due?: Date;
  zone?: string;
  timeout?: Duration;
  lastCheckpoint?: unknown;
  /** The decision about each approval request, or a function of the effect's name and arguments. Defaults to true. */
  // biome-ignore lint/suspicious/noExplicitAny: the test knows their type
  approve?: boolean | ((name: string, args: any) => boolean | PromiseLike<boolean>);
  /** By default, nothing is logged. */
  logger?: Logger;
}

/** The outcome of the last attempt. */
export interface HandlerResult {
  /** After "retrying", "deferred" and "crashed", the cluster would try again. "held" means held for review. */
  state: "succeeded" | "failed" | "retrying" | "deferred" | "crashed" | "held";
  /** The result as it is stored. */
  result: unknown;
  /** The reason why the result could not be stored, or "". */
  notKept: string;
  /** The text of the failure or deferral, or "". */
  error: string;
  /** The value that the handler threw. */
  thrown: unknown;
  attempts: number;
  retryAfterMs: number;
  lastCheckpoint: unknown;
  /** The names of the effects in doubt. */
  inDoubt: string[];
  /** The effect's name and the arguments of each approval request. */
  approvalRequests: [string, unknown][];
  spent: { usd: number; tokens: number };
}

/**
 * Runs a handler as if its job were due. Rejects if a crash was requested at a point that the handler never reaches.
 *
 * Only `run` is connected to the cluster in memory. Calls such as `agent.lease` still need a sidecar.
 */
export async function runHandler<Payload>(
  handler: Handler<Payload>,
  options: RunHandlerOptions<Payload> = {},
): Promise<HandlerResult> {
  check(handler, options);
  return runAttempts(handler, createHistory(handler, options), options);
}

function specOf(handler: Handler<never>): JobSpec | undefined {
  const known = registered.get(handler);
  return known?.definition && toJobSpec(known.name, known.definition);
}

function createHistory<Payload>(handler: Handler<Payload>, options: RunHandlerOptions<Payload>): History {
  const known = registered.get(handler);
  const spec = specOf(handler) ?? create(JobSpecSchema);
  checkCanRun(spec);
  if (options.timeout !== undefined) spec.timeoutMs = BigInt(toMs(options.timeout, "timeout"));
  return new History(new Store(), spec, {
    job: options.job ?? known?.name.replace(/\*$/, "test") ?? "test",
    group: groupName(options.group),
    mayOverlap: !!options.group,
    dueWallMs: BigInt(options.due?.getTime() ?? Date.now()),
    zone: options.zone ?? spec.schedule?.zone,
    payload: options.payload === undefined ? spec.payload : encodeJobValue(options.payload, "payload"),
    checkpoint: encodeValue(options.lastCheckpoint, "lastCheckpoint"),
  });
}

/** Serves attempts and decides their approval requests, until the occurrence ends or has no attempts left. */
async function runAttempts<Payload>(
  handler: Handler<Payload>,
  history: History,
  options: RunHandlerOptions<Payload>,
  failuresMax = Number.POSITIVE_INFINITY,
  triggered?: Triggered,
): Promise<HandlerResult> {
  const { attempts = 1, approve = true, schema = registered.get(handler)?.schema } = options;
  const cluster = new MemoryCluster(history, options);
  const approvalRequests: [string, unknown][] = [];
  // Attempts that ask for an approval or only replay errors do not count against `attempts`.
  let uncounted = 0;
  let failures = 0;
  while (uncounted <= UNCOUNTED_MAX) {
    checkStartingDeadline(history);
    if (triggered) await triggered.turn();
    let thrown: unknown;
    const watched: Handler<Payload> = async (run) => {
      try {
        return await handler(run);
      } catch (error) {
        thrown = error;
        throw error;
      }
    };
    const { end, outcome } = await serve(cluster, { handler: watched, schema }, options.logger);

    const actions = outcome === "asked" && end.case === "failRun" ? end.value.actions : [];
    triggered?.endAttempt(end, actions);
    for (const action of triggered?.requests.size ? [] : actions) {
      const request: [string, unknown] = [action.function, readJson(action.arguments)];
      approvalRequests.push(request);
      const isApproved = typeof approve === "function" ? Boolean(await approve(...request)) : approve;
      history.decide(action, isApproved);
    }

    if (outcome === "asked" || outcome === "replayed") uncounted++;
    if (outcome === "retrying") failures++;
    const hasAttemptsLeft = history.run.attempt - uncounted < attempts && failures < failuresMax;
    if (hasAttemptsLeft && ["retrying", "deferred", "crashed"].includes(STATES[outcome])) continue;
    const result = { ...summarize(history, end, outcome), thrown, approvalRequests };
    checkCrashesHappened(cluster, options, result);
    return result;
  }
  throw new InvalidArgument("the handler keeps asking for approvals. Do its arguments change each time?");
}

function summarize(history: History, end: End, outcome: Outcome): Omit<HandlerResult, "thrown" | "approvalRequests"> {
  const failure = end.case === "failRun" ? end.value : undefined;
  const spent = end.case === "crash" ? undefined : end.value.spent;
  const state = STATES[outcome];
  // If only the spent cap has prevented another attempt, its error replaces the handler's.
  const endsAtCap = state === "failed" && failure?.retryable !== false && !history.cap.reached;
  let error = failure?.error ?? "";
  if (endsAtCap && history.cap.error) error = history.cap.error;
  return {
    state,
    result: end.case === "completeRun" ? decodeResult(end.value) : undefined,
    notKept: end.case === "completeRun" ? end.value.notKept : "",
    error,
    attempts: history.run.attempt,
    retryAfterMs: Number(failure?.retryAfterMs ?? 0),
    lastCheckpoint: decodeValue(history.run.checkpoint),
    inDoubt: history.inDoubt.map((each) => each.name),
    spent: { usd: Number(spent?.usdMicros ?? 0) / 1e6, tokens: Number(spent?.tokens ?? 0) },
  };
}

function checkCrashesHappened({ counts }: MemoryCluster, crashes: Crashes, result: HandlerResult): void {
  const missed = CRASHES.find((point) => counts[point] < (crashes[point] ?? 0));
  if (!missed) return;
  const reached = `the handler got to ${counts[missed]}, and ended as ${result.state} ${result.error}`.trim();
  throw new InvalidArgument(`${missed}: ${crashes[missed]} was never reached: ${reached}`, { cause: result.thrown });
}

/**
 * Makes the agent's calls for jobs, occurrences, approvals and budgets work without a cluster, until the result is
 * disposed. `retryJob` needs a sidecar, except with `wake`. Each key of `handlers` is a job's name, or a pattern such
 * as "task:*".
 *
 * A job with a handler under its own name needs no definition. Each trigger that is not a repeat runs it at once, as
 * `runHandler` does, with the job's `attemptsMax`. Its requests are approved, until the test calls `listApprovals`.
 *
 * After `applyJob` or `editJob`, a job's occurrences queue, and wait for their budget, their deferrals and
 * `decideApproval`. Options that are not modelled are rejected with the reason NOT_IN_FAKE_CLUSTER.
 *
 * In every job, the triggers of a `group` run in order, and wait behind a held one until `cancelOccurrence`.
 *
 * Schedules never fire, nothing expires, a failed attempt is retried at once, and roles are not checked. `nextDue`,
 * `scheduleText`, `workers`, `freeSlots`, `runId`, `canRetry` and the `reason` of a failure or a wait stay empty.
 * The occurrences of a job share its effects with `scope: "job"`.
 */
export function fakeJobs(agent: Agent, handlers: Record<string, Handler<never>>): Disposable {
  const sidecar = new JobSidecar({
    jobs: () =>
      new Map(Object.entries(handlers).flatMap(([name, each]) => (name.endsWith("*") ? [] : [[name, specOf(each)]]))),
    find(job) {
      const handler = findHandler(new Map(Object.entries(handlers)), job);
      if (!handler) throw unsupported(`triggering job ${job} without a handler`, ", or pass one to fakeJobs");
      return (triggered) => runTriggered(handler, triggered);
    },
  });
  const connection = sidecar.connect();
  const client = jobs();
  const retryInCluster = agent.retryJob.bind(agent);
  const calls: Partial<Agent> = {
    triggerJob: (...args) => client.triggerJob(connection, silent, ...args),
    waitForResult: (...args) => client.waitForResult(connection, ...args) as Promise<never>,
    applyJob: (name, options) => client.applyJob(connection, name, options),
    editJob: (...args) => client.editJob(connection, standardError, ...args),
    listApprovals: (...args) => client.listApprovals(connection, ...args),
    decideApproval: (...args) => client.decideApproval(connection, ...args),
    getJob: (...args) => client.getJob(connection, ...args),
    listJobs: (...args) => client.listJobs(connection, ...args),
    deleteJob: (...args) => client.deleteJob(connection, ...args),
    occurrences: (...args) => client.occurrences(connection, ...args),
    getOccurrence: (...args) => client.getOccurrence(connection, ...args),
    cancelOccurrence: (...args) => client.cancelOccurrence(connection, ...args),
    retryJob: (job, options) =>
      options?.wake ? client.retryJob(connection, job, options) : retryInCluster(job, options),
    setBudget: (...args) => client.setBudget(connection, ...args),
    getBudget: (...args) => client.getBudget(connection, ...args),
    deleteBudget: (...args) => client.deleteBudget(connection, ...args),
  };
  // The test's own stubs stay, except for the two calls that every fake needs.
  for (const [name, own] of Object.entries(agent)) {
    if (!fakedCalls.has(own) && name !== "triggerJob" && name !== "waitForResult") Reflect.deleteProperty(calls, name);
  }
  for (const call of Object.values(calls)) fakedCalls.add(call);
  Object.assign(agent, calls);
  return {
    [Symbol.dispose]() {
      sidecar.isDisposed = true;
      for (const name of Object.keys(calls)) Reflect.deleteProperty(agent, name);
    },
  };
}

async function runTriggered(handler: Handler<never>, triggered: Triggered): Promise<Partial<Occurrence>> {
  const { history, isApplied } = triggered;
  const attemptsMax = history.spec.retry?.attemptsMax ?? ATTEMPTS_DEFAULT;
  // Where deferrals take no time, this also ends a handler that always defers.
  const attempts = isApplied ? Number.POSITIVE_INFINITY : Math.max(attemptsMax, ATTEMPTS_DEFAULT);
  const ended = await runAttempts(handler, history, { attempts }, attemptsMax, triggered);
  const { state, result, notKept, error, thrown } = ended;
  const isDecided = triggered.isGivenUp || thrown instanceof ApprovalRejected;
  const stopsGroup = !!history.run.group && !OUTCOMES[state] && !isDecided;
  return {
    state: OUTCOMES[state] ?? OccurrenceState.FAILED,
    held: state === "held" || stopsGroup,
    result: encodeValue(result),
    resultType: chooseResultType(result, notKept),
    reason: notKept && `result_not_kept: ${notKept}`,
    error,
  };
}

function chooseResultType(result: unknown, notKept: string): ResultType {
  if (notKept) return ResultType.NOT_KEPT;
  return result instanceof Uint8Array ? ResultType.BYTES : ResultType.UNSPECIFIED;
}

function check<Payload>(handler: Handler<Payload>, options: RunHandlerOptions<Payload>): void {
  if (typeof handler !== "function") throw new InvalidArgument("runHandler needs a function, which agent.job returns");
  if (registeredLeaders.has(handler) && !registered.has(handler)) {
    throw new InvalidArgument("this function is a leader, not a job's handler: test it with runLeader");
  }
  checkOptions(options, "runHandler", {
    payload: "any",
    schema: "any",
    job: "string",
    group: "any",
    due: "object",
    zone: "string",
    timeout: "any",
    lastCheckpoint: "any",
    logger: "object",
    attempts: "number",
    approve: typeof options?.approve === "function" ? "any" : "boolean",
    crashAfter: "number",
    crashInStep: "number",
    crashInEffect: "number",
  });
  checkSchema(options.schema);
  for (const field of ["attempts", ...CRASHES] as const) {
    const value = options[field] ?? 1;
    if (!Number.isInteger(value) || value < 1) throw new InvalidArgument(`${field} must be a whole number from 1`);
  }
  if (options.due && !(options.due instanceof Date && Number.isFinite(options.due.getTime()))) {
    throw new InvalidArgument("due must be a valid Date");
  }
}

/** Serves one attempt with a worker of its own, as a new process would. */
async function serve(cluster: MemoryCluster, job: Job, log = silent): Promise<{ end: End; outcome: Outcome }> {
  const run = cluster.history.startAttempt();
  let end: End = { case: "crash" };
  let outcome: Outcome | undefined;
  const connection = cluster.connect(run, (how) => {
    end = how;
    outcome = cluster.history.endAttempt(how);
    if (how.case === "crash") replica.abortAll(0);
    else replica.stop();
  });
  const replica = new Replica(connection, log);
  serveJobs(replica, new Map([[run.job, job]]), 1);
  await replica.serve(TIMEOUT_MS);
  await connection.close();
  return { end, outcome: outcome ?? cluster.history.endAttempt(end) };
}

/** Runs a handler in a test, through the real worker and without a cluster. */

/// <reference lib="esnext.disposable" preserve="true" />

import { randomUUID } from "node:crypto";
import { create } from "@bufbuild/protobuf";
import type { Agent } from "../agent.js";
import { checkOptions } from "../arguments.js";
import { LATEST_LEVEL } from "../compat/sidecars.js";
import { type Duration, toMs } from "../durations.js";
import { readJson } from "../effects/json.js";
import { decodeResult, decodeValue, encodeValue } from "../effects/values.js";
import { InvalidArgument, NotFound } from "../errors.js";
import {
  type ActionDecision,
  ActionDecisionSchema,
  Delivery,
  HolderLossPolicy,
  type JobSpec,
  OccurrenceState,
  ResultType,
  type Run as RunMessage,
  RunSchema,
} from "../generated/tenure/v1/job_pb.js";
import { triggerJob } from "../jobs/calls.js";
import { toJobSpec } from "../jobs/definitions.js";
import { waitForResult } from "../jobs/results.js";
import type { Logger } from "../log.js";
import type { Handler } from "../run.js";
import { registered } from "../worker/registry.js";
import { checkSchema, type Schema } from "../worker/schema.js";
import { type Job, Worker } from "../worker/worker.js";
import { type Crashes, type End, MemoryCluster } from "./memory.js";
import { connectTriggers } from "./triggers.js";

const TIMEOUT_MS = 3_600_000;
const WAITS_MAX = 100;
const CRASHES = ["crashAfter", "crashInStep", "crashInEffect"] as const;
const OUTCOMES: Partial<Record<HandlerResult["state"], OccurrenceState>> = {
  succeeded: OccurrenceState.SUCCEEDED,
  held: OccurrenceState.UNKNOWN,
  deferred: OccurrenceState.RETRYING,
};
const silent: Logger = { info() {}, warn() {}, error() {} };

/** If the handler was passed to `agent.job`, then `job`, `schema`, `payload`, `zone` and `timeout` come from there. */
export interface RunHandlerOptions<Payload = unknown> extends Crashes {
  payload?: unknown;
  schema?: Schema<Payload>;
  /**
   * The maximum number of attempts. The next one starts at once after a failure, a deferral or a crash. One that ends in
   * an approval request does not count. Defaults to 1.
   */
  attempts?: number;
  job?: string;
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
  /** After "retrying", "deferred" and "crashed", the cluster would try again. "held" needs an operator's review. */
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
  const known = registered.get(handler);
  const spec = known?.definition && toJobSpec(known.name, known.definition);
  const {
    attempts = 1,
    approve = true,
    due = new Date(),
    job = known?.name.replace(/\*$/, "test") ?? "test",
  } = options;
  const timeoutMs =
    options.timeout === undefined ? Number(spec?.timeoutMs || TIMEOUT_MS) : toMs(options.timeout, "timeout");
  const cluster = new MemoryCluster(options, encodeValue(options.lastCheckpoint, "lastCheckpoint"));
  const occurrence = {
    tenant: "default",
    job,
    dueWallMs: BigInt(due.getTime()),
    zone: options.zone ?? spec?.schedule?.zone,
    payload: options.payload === undefined ? spec?.payload : encodeValue(options.payload, "payload"),
    idempotencyKey: `test-${randomUUID()}`,
    remainingMs: BigInt(timeoutMs),
    deadlineMs: BigInt(timeoutMs),
    featureLevel: LATEST_LEVEL,
    mayHaveSteps: true,
  };
  const [approvalRequests, decisions]: [[string, unknown][], ActionDecision[]] = [[], []];
  for (let [attempt, waits] = [1, 0]; ; attempt++) {
    let thrown: unknown;
    const watched: Handler<Payload> = async (run) => {
      try {
        return await handler(run);
      } catch (error) {
        thrown = error;
        throw error;
      }
    };
    const ids = { runId: `r${attempt}`, sessionId: `s${attempt}`, token: BigInt(attempt), attempt };
    const run = create(RunSchema, { ...occurrence, ...ids, ...cluster.progress, decisions });
    const end = await serve(
      cluster,
      run,
      { handler: watched, schema: options.schema ?? known?.schema },
      options.logger,
    );
    if (end.case === "failRun" && end.value.actions.length && !cluster.inDoubt.length) {
      if (++waits > WAITS_MAX)
        throw new InvalidArgument("the handler keeps asking for approvals. Do its arguments change each time?");
      for (const action of end.value.actions) {
        const request: [string, unknown] = [action.function, readJson(action.arguments)];
        approvalRequests.push(request);
        const approved = typeof approve === "function" ? Boolean(await approve(...request)) : approve;
        decisions.push(create(ActionDecisionSchema, { key: action.key, approved, actor: approved ? "" : "test" }));
      }
      continue;
    }
    const state = decide(end, cluster.inDoubt.length > 0, spec);
    if (attempt - waits < attempts && ["retrying", "deferred", "crashed"].includes(state)) continue;
    const missed = CRASHES.find((point) => cluster.counts[point] < (options[point] ?? 0));
    const failure = end.case === "failRun" ? end.value : undefined;
    if (missed) {
      const reached = `the handler got to ${cluster.counts[missed]}, and ended as ${state} ${failure?.error ?? ""}`;
      throw new InvalidArgument(`${missed}: ${options[missed]} was never reached: ${reached.trim()}`, {
        cause: thrown,
      });
    }
    const spent = end.case === "crash" ? undefined : end.value.spent;
    return {
      state,
      result: end.case === "completeRun" ? decodeResult(end.value) : undefined,
      notKept: end.case === "completeRun" ? end.value.notKept : "",
      error: failure?.error ?? "",
      thrown,
      attempts: attempt,
      retryAfterMs: Number(failure?.retryAfterMs ?? 0),
      lastCheckpoint: decodeValue(cluster.checkpoint),
      inDoubt: cluster.inDoubt,
      approvalRequests,
      spent: { usd: Number(spent?.usdMicros ?? 0) / 1e6, tokens: Number(spent?.tokens ?? 0) },
    };
  }
}

/**
 * Makes the agent's `triggerJob` and `waitForResult` work without a cluster, until the result is disposed.
 *
 * Each trigger that is not a repeat runs the handler of its job at once, with `runHandler` and up to three attempts.
 */
export function fakeJobs(agent: Agent, handlers: Record<string, Handler<never>>): Disposable {
  const connection = connectTriggers((job, payload) => {
    const handler = Object.hasOwn(handlers, job) ? handlers[job] : undefined;
    if (!handler) throw new NotFound(`fakeJobs has no handler for job ${job}`, { reason: "JOB_NOT_FOUND" });
    return runHandler(handler, { job, payload, attempts: 3 }).then(({ state, result, notKept, error }) => ({
      state: OUTCOMES[state] ?? OccurrenceState.FAILED,
      held: state === "held",
      result: encodeValue(result),
      resultType: ResultType[notKept ? "NOT_KEPT" : result instanceof Uint8Array ? "BYTES" : "UNSPECIFIED"],
      error,
    }));
  });
  agent.triggerJob = (name, options) => triggerJob(connection, silent, name, options);
  agent.waitForResult = (occurrence, options) => waitForResult(connection, occurrence, options) as Promise<never>;
  return {
    [Symbol.dispose]() {
      for (const method of ["triggerJob", "waitForResult"]) Reflect.deleteProperty(agent, method);
    },
  };
}

function check<Payload>(handler: Handler<Payload>, options: RunHandlerOptions<Payload>): void {
  if (typeof handler !== "function") throw new InvalidArgument("runHandler needs a function, which agent.job returns");
  checkOptions(options, "runHandler", {
    ...{ payload: "any", schema: "any", job: "string", due: "object", zone: "string", timeout: "any" },
    ...{
      lastCheckpoint: "any",
      logger: "object",
      attempts: "number",
      approve: typeof options?.approve === "function" ? "any" : "boolean",
    },
    ...{ crashAfter: "number", crashInStep: "number", crashInEffect: "number" },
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
async function serve(cluster: MemoryCluster, run: RunMessage, job: Job, log = silent): Promise<End> {
  let end: End = { case: "crash" };
  const connection = cluster.connect(run, (how) => {
    end = how;
    if (how.case === "crash") worker.abortAll(0);
    else worker.stop();
  });
  const worker = new Worker(connection, new Map([[run.job, job]]), 1, log);
  await worker.serve(TIMEOUT_MS);
  await connection.close();
  return end;
}

/** Decides as the cluster does what becomes of the occurrence. */
function decide(end: End, inDoubt: boolean, spec?: JobSpec): HandlerResult["state"] {
  const atMostOnce = spec?.delivery === Delivery.AT_MOST_ONCE;
  if (end.case === "crash") {
    if (spec?.onHolderLoss === HolderLossPolicy.SKIP) return inDoubt ? "held" : "failed";
    return atMostOnce || spec?.onHolderLoss === HolderLossPolicy.HOLD_FOR_PERSON ? "held" : "crashed";
  }
  if (end.case === "failRun" && (end.value.notNow || end.value.workerStopped)) {
    if (atMostOnce && !end.value.nothingDone) return "held";
    return end.value.notNow ? "deferred" : "retrying";
  }
  if (inDoubt) return "held";
  if (end.case === "completeRun") return "succeeded";
  return end.value.retryable && !atMostOnce && spec?.retry?.onFailure !== false ? "retrying" : "failed";
}

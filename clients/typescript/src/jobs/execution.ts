/**
 * Takes one run from its arrival to its report.
 *
 * A promise cannot be cancelled. So a run is reported only after its handler has ended, and a handler that ignores
 * its signal is never acknowledged as stopped (requirement 8).
 */

import { once } from "node:events";
import { setImmediate as nextIteration, setTimeout as sleep } from "node:timers/promises";
import { now } from "../base/clock.js";
import { decodeValue } from "../base/codec/values.js";
import { describe } from "../base/descriptions.js";
import { warnOnce } from "../base/log.js";
import { FinalError, NotNow, Permanent, Retry } from "../base/outcomes.js";
import { explainUnfinished, findUnfinished } from "../base/unfinished.js";
import type { Attempt } from "./attempt.js";
import { activeRuns, currentRun } from "./current.js";
import type { ProviderErrors } from "./extensions.js";
import { isDeferred, unwrap } from "./failures.js";
import { awaitUserFunction } from "./races.js";
import { Report } from "./reports.js";
import { type Schema, validate } from "./schema.js";
import { inSpan } from "./tracing.js";

/** The time that a final outcome keeps for its report while it waits for steps and effects. */
const REPORT_MS = 2_000;
const RECHECK_MS = 250;
/** The time that a success leaves to the losers of a race. A longer wait after a failure is reported. */
const LEFTOVERS_MS = 10_000;

export interface Served {
  readonly handler: (run: never) => unknown;
  readonly schema?: Schema<unknown> | undefined;
}

/** The parts of a run that api/wiring.ts supplies. */
export interface Extensions {
  readonly providers: ProviderErrors;
  /** Sets `attempt.durable`. */
  attachDurable(attempt: Attempt): void;
  /** Returns the argument of the handler. */
  createRun(attempt: Attempt, payload: unknown): unknown;
}

type Outcome = { value: unknown } | { error: unknown };

/** Calls the handler and reports the outcome. Without `served`, it returns the run to the cluster. */
export async function execute(attempt: Attempt, served: Served | undefined, extensions: Extensions): Promise<void> {
  const { costs } = attempt;
  const report = new Report(attempt);
  // There is no outcome if the handler was not called.
  const outcome = served && (await callHandler(attempt, served, extensions));
  if (!outcome) costs.noteNotStarted();
  const failure = outcome && "error" in outcome ? outcome : undefined;
  if (failure && attempt.expired && !attempt.signal.aborted && !isChosen(failure.error)) {
    // The local deadline is earlier than the cluster's. Wait for the interrupt, so that this counts as a timeout.
    await once(attempt.signal, "abort");
  }

  const closing = attempt.durable?.close(failure);
  attempt.end(); // A task that the handler has left behind must not start a call during that save.
  const suspension = await closing;
  if (failure) attempt.callLog.blame(failure.error, attempt.isSuspended);

  if (attempt.lost) {
    attempt.log.warn(`${attempt.label} ${describeLostRun(outcome)}; it had already been lost: ${attempt.cause}`);
    void costs.settleLost();
  } else if (!outcome) {
    await report.notStarted(served !== undefined);
  } else if (attempt.interrupted || !suspension) {
    await ("value" in outcome ? report.success(outcome.value) : report.failure(outcome.error));
  } else if (suspension.kind === "waiting") {
    await report.waiting(suspension.requests);
  } else {
    await report[suspension.kind](suspension.text);
  }
  attempt.callLog.close();
}

/** Hands a run back without calling its handler. */
export async function decline(attempt: Attempt, why: string): Promise<void> {
  attempt.costs.noteNotStarted();
  await new Report(attempt).declined(why);
  attempt.callLog.close();
}

function describeLostRun(outcome: Outcome | undefined): string {
  if (!outcome) return "was not started";
  return "value" in outcome ? "finished anyway" : "has stopped";
}

/**
 * Calls the handler, waits for its calls, and returns its outcome. Returns undefined without calling it if the run is
 * no longer valid or the replica is stopping.
 */
async function callHandler(attempt: Attempt, served: Served, extensions: Extensions): Promise<Outcome | undefined> {
  const { message, log, label, costs } = attempt;
  let payload: unknown;
  try {
    payload = decodeValue(message.payload);
    if (served.schema) payload = await validate(served.schema, payload);
  } catch (error) {
    costs.noteNotStarted();
    return { error };
  }

  await attempt.confirm();
  if (!attempt.valid || attempt.shouldHandOver || attempt.session.takeRun?.(message) === false) return undefined;

  // A recorded path is checked even if today's handler calls no effect.
  if (message.hasPath) extensions.attachDurable(attempt);
  const run = extensions.createRun(attempt, payload);
  const work = wrapHandler(attempt, () => served.handler(run as never));

  attempt.handler = served.handler;
  attempt.working = true;
  activeRuns.add(attempt);
  const due = new Date(Number(message.dueWallMs));
  log.info(`${label} starts: attempt ${message.attempt}, due ${due.toISOString()}`);
  try {
    const value = await currentRun.run({ context: attempt }, () => inSpan(attempt, work));
    return { value };
  } catch (error) {
    return { error };
  } finally {
    attempt.working = false;
    activeRuns.delete(attempt);
  }
}

/** Returns a function that runs the handler and waits for its open calls. It throws unless the attempt is a success. */
function wrapHandler(attempt: Attempt, handler: () => unknown): () => Promise<unknown> {
  const { calls } = attempt;
  return async () => {
    let value: unknown;
    try {
      value = await awaitUserFunction(handler);
    } catch (error) {
      attempt.durable?.noteHandlerThrew();
      await attempt.callLog.waiting("steps", waitAfterFailure(attempt, error), LEFTOVERS_MS);
      // Every further attempt would stop at that doubt, and a deferral asks nobody.
      if (attempt.durable?.metDoubt && isDeferred(error, attempt.providers)) throw attempt.durable.metDoubt;
      warnIfPollingInStep(attempt, error);
      throw error;
    }
    if (attempt.seenStops.hasAny) attempt.reject(attempt.seenStops.explainReturn("the handler"));
    calls.noteReturn();
    await waitAfterSuccess(attempt);
    checkUnawaited(attempt);
    checkFinished(attempt, value);
    if (attempt.rejection) throw attempt.rejection;
    if (attempt.waits.cutShort) throw attempt.waits.cutShort;
    await attempt.durable?.checkSuccess();
    return value;
  };
}

/** Warns if a handler defers because of a stored result, which every later attempt gets again. */
function warnIfPollingInStep({ message, log, label, providers, durable }: Attempt, error: unknown): void {
  if (!durable?.isPollingInStep) return;
  const isPoll = (each: unknown) => each instanceof NotNow && !providers.isOutage(each);
  if (!unwrap(error, providers).every(isPoll)) return;
  const problem = `${label} is deferred after a step has replayed a result that means "not ready"`;
  warnOnce(log, `poll ${message.job}`, `${problem}. A step keeps its first result, so poll with a plain function`);
}

/** Warns about the calls that the handler has not awaited. Throws the error of one, which a success would hide. */
function checkUnawaited({ log, label, calls }: Attempt): void {
  for (const { description, kind, state, error } of calls.unawaited) {
    const hasFailed = state === "failed";
    const failure = hasFailed ? `, which has failed: ${JSON.stringify(describe(error))}` : "";
    log.warn(`${label} did not await ${JSON.stringify(description)}${failure}. Write \`await\` before it`);
    if (hasFailed && kind !== "checkpoint") throw error;
  }
}

/** Throws if the handler's result, or that of a step, shows that its work was not done. */
function checkFinished({ calls }: Attempt, value: unknown): void {
  const [work] = findUnfinished(value);
  if (work) throw new FinalError(explainUnfinished("the handler", work));
  const [unread] = calls.unread.values();
  if (unread) throw new FinalError(unread);
}

function waitAfterSuccess(attempt: Attempt): Promise<void> {
  const { calls } = attempt;
  let losersSince: number | undefined;
  const givesUp = (): boolean => {
    // Another attempt follows a lost run, and must not overlap its steps.
    losersSince = calls.hasOnlyLosers && !attempt.lost ? (losersSince ?? now()) : undefined;
    return losersSince !== undefined && now() - losersSince >= LEFTOVERS_MS;
  };
  return waitForCalls(attempt, () => !calls.hasUnfinished || calls.hasOnlyLosers, givesUp);
}

/** Waits for the steps and effects, and then for the model requests outside them, whose answers are paid for. */
async function waitAfterFailure(attempt: Attempt, error: unknown): Promise<void> {
  const { calls, waits } = attempt;
  const patience = waits.startPatience();
  // No attempt follows `Permanent`, so none can use the results of the other calls, or overlap them.
  const isLast = () => error instanceof Permanent && !attempt.durable?.hasRequests;
  if (isLast()) waits.stop();
  await waitForCalls(attempt, () => isLast() && !attempt.interrupted && !calls.hasCommand);
  waits.isClosing = true;
  while ((waits.hasSentRequest || attempt.durable?.isWorking) && patience.lasts()) {
    await sleep(RECHECK_MS, undefined, { signal: waits.stopped }).catch(() => {});
  }
}

/**
 * Waits for the steps and effects that a handler has left running, so that the next attempt cannot overlap them.
 * If the outcome `isFinal`, the wait ends in time for the report.
 */
async function waitForCalls(attempt: Attempt, isFinal: () => boolean, givesUp = () => false): Promise<void> {
  const reservedMs = Math.min(REPORT_MS, attempt.remainingMs() / 2);
  while (attempt.pending.size) {
    if (givesUp() || (isFinal() && mustReportNow(attempt, reservedMs))) {
      attempt.log.warn(`${attempt.label} has ended and left steps or effects running. No call after them can start`);
      return;
    }
    let timer: NodeJS.Timeout | undefined;
    await new Promise<void>((resolve) => {
      attempt.onChange = resolve;
      timer = setTimeout(resolve, RECHECK_MS).unref();
    });
    clearTimeout(timer);
    await nextIteration(); // The code that waited for one call may now start the next.
  }
}

function mustReportNow(attempt: Attempt, reservedMs: number): boolean {
  if (attempt.lost) return false; // A lost run has no report.
  // An abort by this process, as in a shutdown, has no grace period to use.
  const isAbortedLocally = attempt.cause !== undefined && !attempt.interrupted;
  return isAbortedLocally || attempt.remainingMs() <= reservedMs;
}

/** Returns whether the handler has thrown the error to choose how its run ends. */
function isChosen(error: unknown): boolean {
  return error instanceof Retry || error instanceof NotNow || error instanceof Permanent;
}

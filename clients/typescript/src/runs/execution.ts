/**
 * Takes one run from its arrival to its report.
 *
 * A promise cannot be cancelled. So a run is reported only after its handler has ended, and a handler that ignores
 * its signal is never acknowledged as stopped (requirement 8).
 */

import { once } from "node:events";
import { setImmediate as turn } from "node:timers/promises";
import { decodeValue } from "../base/codec/values.js";
import { warnOnce } from "../base/log.js";
import { NotNow, Permanent, Retry } from "../base/outcomes.js";
import { activeRuns, currentRun } from "../replay/current.js";
import { startTrail } from "../replay/journal/trails.js";
import { RunState } from "../replay/state.js";
import { Calls } from "../replay/unawaited.js";
import type { Attempt } from "./attempt.js";
import { checkSuccess, closeJournal } from "./endings.js";
import type { Costs, ProviderErrors } from "./extensions.js";
import { describe, unwrap } from "./failures.js";
import { chooseRequests, explainWithheld } from "./rehearsals.js";
import { Report } from "./reports.js";
import { type Schema, validate } from "./schema.js";
import { inSpan } from "./tracing.js";

/** The time that a final outcome keeps for its report while it waits for steps and effects. */
const REPORT_MS = 2_000;
const RECHECK_MS = 250;

export interface Served {
  readonly handler: (run: never) => unknown;
  readonly schema?: Schema<unknown> | undefined;
}

/** The parts of a run that higher layers supply. */
export interface Wiring {
  readonly providers: ProviderErrors;
  attach(attempt: Attempt): RunParts;
}

interface RunParts {
  readonly costs: Costs;
  /** Returns the argument of the handler. */
  createRun(state: RunState, payload: unknown): unknown;
}

type Outcome = { value: unknown } | { error: unknown };

/** Calls the handler and reports the outcome. Without `served`, it returns the run to the cluster. */
export async function execute(attempt: Attempt, served: Served | undefined, wiring: Wiring): Promise<void> {
  const parts = wiring.attach(attempt);
  const { costs } = parts;
  const report = new Report(attempt, costs);
  const state = new RunState(attempt, new Calls(attempt), costs);
  const outcome = served && (await callHandler(attempt, parts, state, served));
  if (!outcome) costs.noteNotStarted();
  if (outcome && "error" in outcome && attempt.expired && !attempt.signal.aborted && !isChosen(outcome.error)) {
    // The local deadline is earlier than the cluster's. Wait for the interrupt, so that this counts as a timeout.
    await once(attempt.signal, "abort");
  }
  const requests = attempt.interrupted ? [] : chooseRequests(state);
  const closing = outcome && closeJournal(state, "error" in outcome ? outcome : undefined, attempt.providers);
  attempt.end(); // A task that the handler has left behind must not start a call during that save.
  const isUncounted = await closing;
  if (outcome && "error" in outcome) attempt.callLog.blame(outcome.error, attempt.isSuspended);
  if (attempt.lost) {
    const how = !outcome ? "was not started" : "value" in outcome ? "finished anyway" : "has stopped";
    attempt.log.warn(`${attempt.label} ${how}; it had already been lost: ${attempt.cause}`);
    void costs.settleLost();
  } else if (!outcome) await report.notStarted(served !== undefined);
  else if (state.approvals.requests.size && !attempt.interrupted) {
    if (requests.length) await report.waiting(requests);
    else if (isUncounted) await report.replayed(`replays before it asks, because ${state.replay.whyUnreplayable}`);
    else await report.withheld(explainWithheld(state));
  } else if (state.handOver.before && !attempt.interrupted) await report.handedOver(`before ${state.handOver.before}`);
  else if (isUncounted && !attempt.interrupted)
    await report.replayed("replayed the errors that an earlier attempt had caught");
  else if ("value" in outcome) await report.success(outcome.value);
  else await report.failure(outcome.error);
  attempt.callLog.close();
}

/** Returns undefined if the run was no longer valid or the replica is stopping, so that the handler was not called. */
async function callHandler(
  attempt: Attempt,
  { costs, createRun }: RunParts,
  state: RunState,
  served: Served,
): Promise<Outcome | undefined> {
  const { message, log, label, providers } = attempt;
  const { calls } = state;
  let payload: unknown;
  try {
    payload = decodeValue(message.payload);
    if (served.schema) payload = await validate(served.schema, payload);
  } catch (error) {
    costs.noteNotStarted();
    return { error };
  }
  await attempt.confirm();
  if (!attempt.valid || attempt.shouldHandOver) return undefined;
  const run = createRun(state, payload);
  const work = async (): Promise<unknown> => {
    let value: unknown;
    try {
      value = await startTrail(() => served.handler(run as never));
    } catch (error) {
      state.replay.handlerEnded = state.replay.journal.events;
      const canLeave = () => !attempt.interrupted && !calls.hasCommand && !state.approvals.requests.size;
      await waitForCalls(attempt, () => error instanceof Permanent && canLeave());
      const isPoll = (each: unknown) => each instanceof NotNow && !providers.isOutage(each);
      if (state.onlyReplayed && !state.replay.replayed.size && unwrap(error, providers).every(isPoll)) {
        const problem = `${label} has only replayed steps, and is deferred again`;
        warnOnce(
          log,
          `poll ${message.job}`,
          `${problem}. A step keeps its first result, so poll with a plain function`,
        );
      }
      throw error;
    }
    calls.returned();
    await waitForCalls(attempt, () => !calls.unfinished);
    for (const { description, kind, state: progress, error } of calls.unawaited) {
      const failed = progress === "failed" ? `, which has failed: ${JSON.stringify(describe(error))}` : "";
      log.warn(`${label} did not await ${JSON.stringify(description)}${failed}. Write \`await\` before it`);
      if (failed && kind !== "checkpoint") throw error;
    }
    state.throwIfRejected();
    await checkSuccess(state);
    return value;
  };
  attempt.working = true;
  activeRuns.add(attempt);
  const due = new Date(Number(message.dueWallMs));
  log.info(`${label} starts: attempt ${message.attempt}, due ${due.toISOString()}`);
  try {
    return {
      value: await currentRun.run({ context: attempt, state }, () => inSpan(attempt, costs, work)),
    };
  } catch (error) {
    return { error };
  } finally {
    attempt.working = false;
    activeRuns.delete(attempt);
  }
}

/**
 * Waits for the steps and effects that a handler has left running, so that the next attempt cannot overlap them.
 * If the outcome `isFinal`, the wait ends in time for the report.
 */
async function waitForCalls(attempt: Attempt, isFinal: () => boolean): Promise<void> {
  const reservedMs = Math.min(REPORT_MS, attempt.remainingMs() / 2);
  while (attempt.pending.size) {
    const stopping = attempt.cause !== undefined && !attempt.interrupted;
    if (isFinal() && !attempt.lost && (stopping || attempt.remainingMs() <= reservedMs)) {
      attempt.log.warn(`${attempt.label} has ended and left steps or effects running`);
      return;
    }
    let timer: NodeJS.Timeout | undefined;
    await new Promise<void>((resolve) => {
      attempt.onChange = resolve;
      timer = setTimeout(resolve, RECHECK_MS).unref();
    });
    clearTimeout(timer);
    await turn(); // The code that waited for one call may now start the next.
  }
}

function isChosen(error: unknown): boolean {
  return error instanceof Retry || error instanceof NotNow || error instanceof Permanent;
}

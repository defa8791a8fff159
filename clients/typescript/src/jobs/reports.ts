/**
 * Reports the outcome and the cost of a run, until the cluster answers or the session ends.
 *
 * A success stays one after an interrupt that the handler has not seen, and with a result that cannot be stored. An
 * attempt does not count if this process has stopped it, or if it has failed only because the cluster did not answer.
 * A permanent failure stops the run's group, unless the handler has thrown nothing but `Permanent`.
 */

import { setTimeout as sleep } from "node:timers/promises";
import { now } from "../base/clock.js";
import { maskError } from "../base/codec/secrets.js";
import { encodeJobValue, VALUE_BYTES_MAX } from "../base/codec/values.js";
import { describe, ERROR_BYTES_MAX, NOT_STORED_BYTES_MAX, shorten, shortenError } from "../base/descriptions.js";
import {
  ApprovalRejected,
  Indefinite,
  InvalidArgument,
  OverBudget,
  RunEnded,
  SessionLost,
  TenureError,
  Unavailable,
} from "../base/errors.js";
import { DelaySource, ResultType } from "../base/generated/tenure/v1/job_pb.js";
import { FinalError, NotNow, Permanent, Retry } from "../base/outcomes.js";
import { STORE_ELSEWHERE } from "../base/remedies.js";
import { withStack } from "../base/stacks.js";
import type { Attempt } from "./attempt.js";
import type { Action, CostReport } from "./extensions.js";
import { isDeferral, unwrap } from "./failures.js";
import { holdLimit } from "./limits.js";

const RETRY_MS = 200;
/** A reset time that the handler has read a moment earlier gives a slightly longer delay. */
const CLOCK_TOLERANCE_MS = 1_000;
const NOT_THE_HANDLERS_FAULT = [RunEnded, Unavailable, Indefinite, SessionLost];

type Name = "completeRun" | "failRun" | "acknowledgeInterrupt";

interface Failure {
  retryable?: boolean;
  stopsGroup?: boolean;
  retryAfterMs?: bigint;
  workerStopped?: boolean;
  notNow?: boolean;
  providerFailed?: boolean;
  needed?: { usdMicros: bigint; tokens: bigint };
  nothingDone?: boolean;
  delaySource?: DelaySource;
  actions?: Action[];
  replayedErrors?: boolean;
  handedOver?: boolean;
}

interface Fields extends Failure, CostReport {
  runId?: string;
  token?: bigint;
  result?: Uint8Array;
  notKept?: string;
  error?: string;
  detail?: string;
}

function describeEnding(failure: Failure): string {
  if (failure.notNow) return "is deferred";
  return failure.workerStopped ? "is handed back" : "has failed";
}

/** Returns whether a shutdown has aborted the attempt, or the cluster did not answer while the attempt had time left. */
function isHandedBack(attempt: Attempt, errors: unknown[]): boolean {
  if (attempt.cause !== undefined) return attempt.cause === "stopped";
  const isBlameless = errors.every((each) => NOT_THE_HANDLERS_FAULT.some((kind) => each instanceof kind));
  return isBlameless && !attempt.expired;
}

/** Returns the largest amounts that the `OverBudget` errors need, or undefined without such an error. */
function findLargestNeed(errors: unknown[]): Failure["needed"] {
  const budgets = errors.filter((each) => each instanceof OverBudget);
  if (!budgets.length) return undefined;
  const largest = (fact: string): bigint => BigInt(Math.max(...budgets.map((each) => Number(each.facts[fact]) || 0)));
  return { usdMicros: largest("needed_usd_micros"), tokens: largest("needed_tokens") };
}

export class Report {
  constructor(private readonly attempt: Attempt) {}

  /** Reports a success with its result, or with the reason why that cannot be stored. */
  async success(value: unknown): Promise<void> {
    let problem: string;
    try {
      const result = encodeJobValue(value, "result");
      // Bytes need their type stated, or they could be read back as text or JSON. `encodeJobValue` returns them unchanged.
      const report = { result, resultType: result === value ? ResultType.BYTES : undefined };
      if (result.length <= VALUE_BYTES_MAX) return await this.#send("completeRun", report, "has succeeded");
      problem = `it has ${result.length} bytes, at most ${VALUE_BYTES_MAX} are kept. ${STORE_ELSEWHERE}`;
    } catch (error) {
      problem = error instanceof Error ? maskError(error.message) : describe(error);
    }
    this.attempt.log.error(`${this.attempt.label} is done, but its result is not stored: ${JSON.stringify(problem)}`);
    await this.#send("completeRun", { notKept: shorten(problem, NOT_STORED_BYTES_MAX) }, "has succeeded");
  }

  /** Reports the handler's error. Of several, a permanent one wins, and the run is deferred only if all defer it. */
  async failure(error: unknown): Promise<void> {
    const { attempt } = this;
    if (attempt.interrupted) return this.#acknowledge(describe(error));

    const errors = unwrap(error, attempt.providers, this.attempt.costs);
    const workerStopped = isHandedBack(attempt, errors);
    const permanent = errors.find((each) => each instanceof Permanent || each instanceof ApprovalRejected);
    const delays = errors.filter((each) => each instanceof Retry || each instanceof NotNow);
    const longest = delays.toSorted((a, b) => b.afterMs - a.afterMs)[0];
    const retryAfterMs = BigInt(longest?.afterMs ?? 0);

    if (permanent) {
      const isGivenUp = errors.every((each) => each instanceof Permanent && !(each instanceof FinalError));
      return this.#failForGood(permanent.message || "the handler failed for good", isGivenUp);
    }
    if (errors.every(isDeferral)) return this.#defer(errors, { retryAfterMs, workerStopped });
    if (longest) {
      return this.#fail(longest.message || "the handler asked for another attempt", { retryAfterMs, workerStopped });
    }
    // The error of a handler that had to stop is expected, so its stack is not logged.
    if (!attempt.signal.aborted && !errors.every((each) => each instanceof RunEnded)) {
      attempt.log.error(`the handler of ${attempt.label} failed: ${withStack(error, attempt.callLog.fatalSites)}`);
    }
    // Every attempt would meet an invalid argument again.
    if (errors.some((each) => each instanceof InvalidArgument)) return this.#failForGood(describe(error));
    // The cluster stores all causes of a hand-back alike, so the error says which it was.
    const why = attempt.cause === "stopped" ? "its agent was stopping: " : "";
    await this.#fail(why + describe(errors.length === 1 ? errors[0] : error), { workerStopped });
  }

  /** Files the run's approval requests, whatever its handler has returned or thrown. */
  waiting(actions: Action[]): Promise<void> {
    const names = [...new Set(actions.map((each) => each.function))].join(", ");
    const error = shorten(`waits for the approval of ${names}`, ERROR_BYTES_MAX);
    return this.#send(
      "failRun",
      { error, retryable: true, actions },
      `waits for the approval of ${JSON.stringify(names)}`,
    );
  }

  /** Fails a run whose approval requests are not filed. */
  withheld(why: string): Promise<void> {
    this.attempt.log.error(`${this.attempt.label}: ${JSON.stringify(why)}`);
    return this.#fail(why, {});
  }

  /** Fails an occurrence whose further attempts would all lack the same oversized result. */
  oversized(why: string): Promise<void> {
    this.attempt.log.error(`${this.attempt.label}: ${JSON.stringify(why)}`);
    return this.#failForGood(why);
  }

  /** Asks for another attempt at once, and for this one not to count. */
  replayed(text: string): Promise<void> {
    const error = shortenError(text);
    const escapedWithoutQuotes = JSON.stringify(error).slice(1, -1);
    return this.#send("failRun", { error, retryable: true, replayedErrors: true }, escapedWithoutQuotes);
  }

  /** Lets another replica continue at once, whatever the handler has returned or thrown. */
  handedOver(where: string): Promise<void> {
    const error = shorten(where, ERROR_BYTES_MAX);
    const request = { error, retryable: true, workerStopped: true, handedOver: true };
    return this.#send("failRun", request, `is handed over (${JSON.stringify(error)})`);
  }

  /** Returns a run without using up an attempt. Only a deliberate interrupt cancels its occurrence. */
  notStarted(hasHandler: boolean): Promise<void> {
    const { interrupted, cause } = this.attempt;
    if (interrupted && cause !== "timeout") return this.#acknowledge("not started");
    if (this.attempt.shouldHandOver && !interrupted) return this.handedOver("before it started");
    const why = hasHandler ? (cause ?? "the run was no longer valid") : "this agent has no handler for the job";
    return this.#fail(`not started: ${why}`, { workerStopped: hasHandler, nothingDone: true });
  }

  declined(why: string): Promise<void> {
    return this.#fail(`not started: ${why}`, { workerStopped: true, nothingDone: true });
  }

  /** Reports a deferral. The longest delay and the largest needed amounts among the errors apply. */
  async #defer(errors: unknown[], failure: Failure): Promise<void> {
    const deferrals = errors.filter((each) => each instanceof NotNow).sort((a, b) => a.afterMs - b.afterMs);
    let delaySource = DelaySource.UNSPECIFIED;
    // Limits are held first, so that no other run takes the place of this one.
    // The longest delay is last, so its source is the one that is reported.
    for (const deferral of deferrals) delaySource = await this.#holdLimitFor(deferral);

    const needed = findLargestNeed(errors);
    const nothingDone = errors.every((each) => each instanceof NotNow && each.nothingDone);
    const repeat = needed && this.attempt.durable?.oversizedRepeat;
    const text = ((errors[0] as Error).message || "not now") + (repeat ? `; ${repeat}` : "");
    const providerFailed = !needed && deferrals.some((each) => this.attempt.providers.isOutage(each));
    await this.#fail(text, { ...failure, notNow: true, needed, nothingDone, delaySource, providerFailed });
  }

  /** Holds the shared limit that a deferral names or implies. Returns who has chosen its delay. */
  async #holdLimitFor(deferral: NotNow): Promise<DelaySource> {
    const { connection, message, log, providers } = this.attempt;
    const provider = providers.deferralOf(deferral);
    // A `limit` of null means "hold none". Only an unset one is derived from the provider's name.
    const derivesLimit = deferral.limit === undefined && !provider?.hasHeldLimit;
    const implied = derivesLimit ? provider?.findLimit(message.limits) : undefined;
    const limit = deferral.limit ?? implied;
    // A handler may choose to wait longer than the provider asks. That does not apply to other jobs.
    let ms = deferral.afterMs;
    if (implied && provider?.afterMs) ms = Math.min(ms, provider.afterMs);
    if (limit && ms) {
      await holdLimit(connection, limit, ms, String(deferral.message)).catch((error) => {
        log.warn(`could not hold the limit ${JSON.stringify(limit)}: ${describe(error)}`);
      });
    }

    if (!provider) return DelaySource.HANDLER;
    const guessed = provider.isDelayGuessed && deferral.afterMs <= provider.afterMs + CLOCK_TOLERANCE_MS;
    return guessed ? DelaySource.GUESS : DelaySource.PROVIDER;
  }

  #failForGood(cause: string, isGivenUp = false): Promise<void> {
    return this.#fail(cause, { retryable: false, stopsGroup: !!this.attempt.message.group && !isGivenUp });
  }

  #fail(cause: string, failure: Failure): Promise<void> {
    const error = shortenError([cause, this.attempt.durable?.keptError].filter(Boolean).join("; "));
    const request = { error, retryable: true, ...failure };
    const how = `${describeEnding(failure)} (${JSON.stringify(shorten(error, 500))})`;
    return this.#send("failRun", request, how);
  }

  #acknowledge(detail: string): Promise<void> {
    const fields = { detail: shorten(detail, ERROR_BYTES_MAX) };
    return this.#send("acknowledgeInterrupt", fields, "has stopped as requested");
  }

  /**
   * Sends the report until it is answered or the run is over. Rejects only if a result is too large for the cluster.
   */
  async #send(name: Name, fields: Fields, how: string): Promise<void> {
    const { session, message, log, label, receivedAt } = this.attempt;
    const request: Fields = {
      ...fields,
      ...this.attempt.costs.finish(name === "completeRun"),
      ...(name === "completeRun" && { calls: this.attempt.callLog.sampleNotices() }),
      runId: message.runId,
      token: message.token,
    };
    let mayHaveArrived = false;
    for (;;) {
      try {
        this.attempt.callLog.sendLast(name === "completeRun");
        await session.call(name, request);
        return log.info(`${label} ${how} after ${((now() - receivedAt) / 1000).toFixed(1)} s`);
      } catch (error) {
        const reason = error instanceof TenureError ? error.reason : "";
        if (error instanceof RunEnded || error instanceof SessionLost || session.signal.aborted) {
          // After a try with an unknown outcome, this very report may have ended the run.
          if (!mayHaveArrived) log.warn(`${label} ${how}, but was over before that was reported: ${describe(error)}`);
          void this.attempt.costs.settleLost();
          return;
        }
        // `success` then reports again, without the result.
        if (reason.endsWith("TOO_LARGE") && "result" in request) throw error;
        if (error instanceof Indefinite) mayHaveArrived = true;
        else if (error instanceof Unavailable) log.warn(`could not report ${label}, retrying: ${error.message}`);
        else return log.error(`the report of ${label} was rejected: ${describe(error)}`);
      }
      await sleep(RETRY_MS, undefined, { signal: session.signal }).catch(() => {});
    }
  }
}

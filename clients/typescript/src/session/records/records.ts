/** One attempt at an idempotency key: doing its work, recording the outcome, or replaying an earlier outcome. */

import { isResponse, isRouteResponse, readResult, storeResult, storeRouteResponse } from "../../base/codec/results.js";
import { maskError } from "../../base/codec/secrets.js";
import { ERROR_BYTES_MAX, errorText, quoted, shorten } from "../../base/descriptions.js";
import {
  Indefinite,
  InvalidArgument,
  LimitReached,
  RecordFailed,
  RecordInProgress,
  RecordUnknown,
  ResultNotKept,
  SessionLost,
} from "../../base/errors.js";
import { BeginOutcome, type BeginRecordResponse, RecordState } from "../../base/generated/tenure/v1/dedup_pb.js";
import type { Logger } from "../../base/log.js";
import { isMarkedAsDoubt } from "../../base/older-formats.js";
import { explainUnfinished, findUnfinished } from "../../base/unfinished.js";
import { persist } from "../connection/requests.js";
import type { Session } from "../connection/types.js";
import type { ErrorOutcome } from "./error-outcomes.js";
import { failureIn, findEvidence, isFromApproval, ResponseError, raisesDoubt } from "./evidence.js";
import { RequestLog } from "./observed-requests.js";
import type { Caller } from "./queued-writes.js";
import { decideVerdict, type Evidence, type Verdict, type VerdictOptions } from "./verdicts.js";

/** The time that a waiting `beginRecord` gets for its answer, in addition to the wait. */
export const ANSWER_MS = 10_000;

export type Begun = Pick<BeginRecordResponse, "outcome" | "record">;

type Send = (name: "completeRecord" | "failRecord", fields: object) => Promise<unknown>;

interface Ending {
  outcome: ErrorOutcome | "final";
  /** False if "notDone" is only the policy, and not a finding about this try. */
  certain?: boolean;
  /** True if only the lack of `oneWrite` has left the work in doubt. */
  lacksWord?: boolean;
}

export interface Policy extends VerdictOptions {
  /** True for `agent.idempotent`, which may have no run, and stores no instances of classes. */
  isIdempotent?: boolean;
  /** True if its author allows another try without proof. The caller then gets an error response as a value. */
  skipsProof?: boolean;
  /** The name of a tool of an agent loop that is not wrapped in `effect()`. */
  tool?: string;
  isFinal?: (error: unknown) => boolean;
  classify?: (error: unknown) => ErrorOutcome | undefined;
}

/** Like `decideVerdict`. An author who needs no proof accepts a repeat. */
function judge(evidence: Evidence, { oneWrite, repeat, skipsProof = false }: Policy): Verdict {
  return decideVerdict(evidence, { oneWrite, repeat: repeat || skipsProof });
}

/** Returns the stored result of an earlier attempt, or throws the error that explains why there is none. */
export function replay(key: string, { outcome, record }: Begun): unknown {
  const facts = { key, attempt: String(record?.attempt) };
  const where = `attempt ${facts.attempt} at ${quoted(key)}`;
  if (record && outcome === BeginOutcome.COMPLETED) {
    try {
      return readResult(record.result);
    } catch (cause) {
      const message = `${where} was done, but its result cannot be read: ${errorText(cause)}`;
      throw new ResultNotKept(message, { reason: "RESULT_NOT_KEPT", facts });
    }
  }
  if (outcome === BeginOutcome.IN_PROGRESS) {
    throw new RecordInProgress(`${where} is running`, { reason: "RECORD_IN_PROGRESS", facts });
  }
  // The cluster answers FAILED for work that is done but has no stored result.
  if (record && outcome === BeginOutcome.FAILED && record.state === RecordState.COMPLETED) {
    throw new ResultNotKept(record.error, { reason: "RESULT_NOT_KEPT", facts });
  }
  if (record && outcome === BeginOutcome.FAILED && !isMarkedAsDoubt(record.error)) {
    throw new RecordFailed(record.error || `${where} failed permanently`, { reason: "RECORD_FAILED", facts });
  }

  const detail = record?.detail ? ` (${record.detail})` : "";
  const which = record?.name ? `${record.name}${detail}, ${where},` : where;
  const message =
    `${which} is in doubt: it ended without a clear answer or was lost in a restore, so it may have happened. ` +
    "It is not repeated until someone has checked that, and has recorded it with `tenure dedup resolve`. " +
    "Without a --result, the handler then receives undefined";
  throw new RecordUnknown(message, { reason: "RECORD_UNKNOWN", facts });
}

/** Calls the user's `classify`, and checks what it returns. */
function applyOwnRule(policy: Policy, error: unknown): ErrorOutcome | undefined {
  const chosen: unknown = policy.classify?.(error);
  if (chosen === undefined || chosen === null) return undefined;
  if (chosen === "notDone" || chosen === "inDoubt") return chosen;
  if (chosen instanceof Promise) chosen.catch(() => {}); // An unhandled rejection would end the process.
  throw new TypeError('classify must return "notDone", "inDoubt" or undefined');
}

/** The exclusive right to do the work of a key. */
export class Attempt {
  /** The name of the effect, if this is one. */
  name = "";
  /** True if no earlier try can have happened. */
  untried = false;
  /** True if the work is known to do nothing before the approval of a nested call. */
  mayAwaitApproval = false;
  /** True if the attempt has failed, and the work may have happened. */
  isUncertain = false;
  /** True if a person must also settle that. */
  isInDoubt = false;
  /** Why the work is recorded as done without its result, or "". */
  whyNotKept = "";
  /** Adds what is stored together with the result. */
  attach = (result: Uint8Array): Uint8Array => result;
  readonly requests: RequestLog;

  constructor(
    private readonly session: Session,
    private readonly log: Logger,
    readonly id: { key: string; attempt: number },
    caller?: Caller,
  ) {
    this.requests = new RequestLog(caller);
  }

  /** Calls `work` and records its outcome. Returns or throws what `work` did, even if the recording fails. */
  async perform<T>(work: () => T | PromiseLike<T>, policy: Policy): Promise<T> {
    const { requests } = this;

    let value: T;
    let failure: ResponseError | undefined;
    try {
      value = await requests.observe(work);
      if (requests.open.length) await requests.waitForOpen();
      // The function has run, and may have acted before it returned that. So this is judged like any other error.
      const [unfinished] = findUnfinished(value);
      if (unfinished) throw new TypeError(explainUnfinished(this.name || "the function", unfinished));
      const status = policy.isIdempotent && isRouteResponse(value) ? value.status : 0;
      if (status >= 400) {
        // A route's own status does not show how far its work got, so it is judged like a thrown error.
        const error = new Error(`the function has answered with the HTTP status ${status}`);
        await this.recordError(Object.assign(error, { status }), policy);
        return value;
      }
      failure = failureIn(status ? undefined : value, requests, policy.tool !== undefined);
      if (failure && !policy.skipsProof) throw failure;
    } catch (error) {
      await this.recordError(error, policy);
      requests.disown(error);
      throw error;
    }
    if (requests.mayHaveRepeated) await this.reportRetry(policy);
    if (!failure) return this.keep(value, policy);

    // A function that makes its own result of a rejection, such as a declined card, has done its work.
    const isLastingRejection = failure.status && failure.status < 500 && failure.status !== 429;
    if (isLastingRejection && !failure.reported) return this.keep(value, policy);
    await this.recordError(failure, policy);
    return value;
  }

  /** Throws and leaves a doubt after a write that was repeated. Only warns if the author allows that. */
  private async reportRetry(policy: Policy): Promise<void> {
    const problem = "repeated a request whose outcome is unknown, so it may have happened twice";
    const text = `${problem}. Turn off retries inside it, or send an Idempotency-Key header`;
    if (judge("retried", policy) === "done") return this.log.warn(`${this} ${text}`);
    const error = new Indefinite(`the effect ${text}`);
    await this.fail(error.message, "inDoubt");
    throw error;
  }

  private recordError(error: unknown, policy: Policy): Promise<void> {
    const ending = this.classify(error, policy);
    const advice = this.advise(ending, policy);
    // A long error must not push the advice out of the record.
    const text = advice.length ? shorten(errorText(error), ERROR_BYTES_MAX / 2) : errorText(error);
    return this.fail([text, ...advice].join(". "), ending.outcome, ending.certain);
  }

  /** Returns sentences that name a cause that the error hides, and the changes of code which avoid a doubt. */
  private advise({ outcome, lacksWord }: Ending, { tool, isIdempotent }: Policy): string[] {
    if (outcome !== "inDoubt") return [];
    const advice: string[] = [];
    if (this.requests.hasOnlyRedirectedWrites) {
      advice.push("A server had answered the write with a redirect, so it may have happened");
      advice.push("Check that before any retry");
    }
    if (lacksWord) {
      const option = tool === undefined ? "{ oneWrite: true }" : `{ oneWrite: [${quoted(tool)}] } to durable()`;
      const split = isIdempotent ? "an idempotent function" : "an effect, and this function a step";
      advice.push("It may have written before that", `If it makes only one write, pass ${option}`);
      advice.push(`Otherwise make each write ${split}`);
    }
    if (this.requests.mayBeMixedUp) {
      advice.push("Tenure cannot tell whose request it is if one is queued or outlives its call");
      advice.push("Await each request, and limit concurrency outside the effect, so that no queue inside it fills");
    }
    if (tool !== undefined && !this.requests.hasWritten) advice.push("If this tool only reads, wrap it in step()");
    return advice;
  }

  /** Records that the work is done, with its result if that can be stored. */
  async keep<T>(value: T, policy: Policy): Promise<T> {
    const isOfRoute = policy.isIdempotent && isRouteResponse(value);
    const stored = isOfRoute
      ? await storeRouteResponse(value)
      : storeResult(value, "effect", { instances: !policy.isIdempotent });
    if (isResponse(value) && !isOfRoute) {
      this.log.warn(`${this} returned a Response, of which later calls get only the status. Return the data instead`);
    }

    // `complete` can run again in a later session, and must then send the same bytes.
    let result: Uint8Array | undefined;
    const complete = (send: Send): Promise<unknown> => {
      if (!stored.bytes) return this.sendWithoutResult(send, stored.whyNot);
      result ??= this.attach(stored.bytes);
      return send("completeRecord", { result }).catch((error: unknown) => {
        // A cluster that is full may reject a result within the client's limit.
        if (error instanceof InvalidArgument || error instanceof LimitReached)
          return this.sendWithoutResult(send, error.message);
        throw error;
      });
    };
    await this.report(complete, (why) => {
      this.log.error(`${this} succeeded but was not recorded, so it may be repeated or be in doubt: ${why}`);
    });
    return stored.value;
  }

  private sendWithoutResult(send: Send, whyNot: string): Promise<unknown> {
    const error = shorten(`it was done, but its result cannot be stored: ${maskError(whyNot)}`, ERROR_BYTES_MAX);
    if (!this.whyNotKept) this.log.warn(`${this}: ${quoted(error)}`);
    this.whyNotKept = whyNot;
    return send("failRecord", { error, tookEffect: true });
  }

  /** Ends the attempt without a result. Never rejects, because the caller has an error of its own to throw. */
  async fail(why: string, outcome: ErrorOutcome | "final" | "held", certain = true): Promise<void> {
    const text = maskError(why);
    const inDoubt = outcome === "inDoubt" || outcome === "held";
    const which = this.name ? `effect ${quoted(this.name)}: ${this}` : this;
    if (inDoubt) this.log.warn(`${which} is in doubt, and is not repeated until that is settled: ${quoted(text)}`);
    const retryable = outcome === "notDone";
    // `rejected` states that no try has happened, so later attempts need not reach the effect.
    const rejected = retryable && certain && this.untried;
    this.isInDoubt = inDoubt;
    this.isUncertain = inDoubt || (retryable && !rejected);
    await this.report(
      (send) => send("failRecord", { error: shorten(text, ERROR_BYTES_MAX), retryable, inDoubt, rejected }),
      (failure) => this.log.warn(`${this} could not be ended: ${failure}`),
    );
  }

  /** Records an outcome, or leaves it to the next session if this one ends first. Never rejects. */
  private async report(record: (send: Send) => Promise<unknown>, onFailure: (why: unknown) => void): Promise<void> {
    const { session, id } = this;
    try {
      await record((name, fields) => persist(session, () => session.call(name, { ...id, ...fields })));
    } catch (error) {
      const isLost = session.signal.aborted || error instanceof SessionLost;
      if (!isLost || !session.reportLate) return onFailure(error);
      this.log.info(`${this} has ended without a session. Its outcome is reported when the agent reconnects`);
      const send = (next: Session) =>
        record((name, fields) => next.call(name, { ...id, ...fields, lostSessionId: session.id }));
      session.reportLate({ label: String(this), send, onFailure });
    }
  }

  /** Decides whether an error frees the key, leaves it in doubt or is final. The first rule that applies wins. */
  private classify(error: unknown, policy: Policy): Ending {
    try {
      const evidence = findEvidence(error, this.requests, policy.tool !== undefined);
      const isSettled = evidence === "stopped" && this.mayAwaitApproval && isFromApproval(error);
      const proven = judge(isSettled ? "stated" : evidence, policy) === "notDone";
      if (evidence === "stopped" && proven) return { outcome: "notDone" };
      // A `ResponseError` stands for a returned value. The user's `isFinal` and `classify` get only thrown errors.
      const thrown = !(error instanceof ResponseError);
      if (thrown && policy.isFinal?.(error) === true) return { outcome: "final" };
      if (policy.repeat) return { outcome: "notDone", certain: proven };
      const chosen = thrown ? applyOwnRule(policy, error) : undefined;
      if (chosen) return { outcome: chosen };
      if (proven || (policy.skipsProof && !raisesDoubt(error, this.requests))) return { outcome: "notDone" };
      return { outcome: "inDoubt", lacksWord: evidence !== "none" };
    } catch (failure) {
      this.log.error(`the error of ${this} could not be classified: ${quoted(errorText(failure))}`);
      return { outcome: policy.repeat ? "notDone" : "inDoubt", certain: false };
    }
  }

  toString(): string {
    return `attempt ${this.id.attempt} at ${quoted(this.id.key)}`;
  }
}

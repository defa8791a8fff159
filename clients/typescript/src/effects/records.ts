/** One attempt at an idempotency key: doing its work, recording the outcome, or replaying an earlier outcome. */

import { setTimeout as delay } from "node:timers/promises";
import type { Session } from "../connection/types.js";
import {
  Indefinite,
  InvalidArgument,
  LimitReached,
  RecordFailed,
  RecordInProgress,
  RecordUnknown,
  ResultNotKept,
  TenureError,
  Unavailable,
} from "../errors.js";
import { BeginOutcome, type BeginRecordResponse, RecordState } from "../generated/tenure/v1/dedup_pb.js";
import type { Logger } from "../log.js";
import { checkChoice, invalid } from "./checks.js";
import { errorText, quoted, shorten } from "./descriptions.js";
import { classifyError, type ErrorOutcome, mayHideRetries } from "./outcomes.js";
import { RequestLog } from "./requests.js";
import { isResponse, readResult, storeResult } from "./results.js";

const RETRY_DELAY_MS = 200;
const ERROR_BYTES_MAX = 4096;
/** A cluster below feature level 3 stores a doubt as a permanent failure. Clients recognize it by this prefix. */
const INTERRUPTED = "interrupted (";
/** The time that a waiting `beginRecord` gets for its answer, in addition to the wait. */
export const ANSWER_MS = 10_000;

export interface ErrorRules {
  /** Overrides the built-in rules for an error of the function, or returns undefined to apply them. */
  classify?: (error: unknown) => ErrorOutcome | undefined;
  /** The outcome of an error that no rule covers. Defaults to "notDone". */
  otherErrors?: ErrorOutcome;
}

interface Policy extends ErrorRules {
  /** Frees the key after every error, so that nothing is ever in doubt. */
  repeat: boolean;
  isFinal?: (error: unknown) => boolean;
}

export function checkPolicy(policy: Policy, remedy: string): void {
  checkChoice(policy.otherErrors, "otherErrors", ["notDone", "inDoubt"]);
  if (policy.repeat && (policy.classify || policy.otherErrors === "inDoubt")) {
    throw invalid("classify", `classify and otherErrors have no effect when every error frees the key. ${remedy}`);
  }
}

export function isUnanswered(error: unknown): boolean {
  return error instanceof Indefinite || error instanceof Unavailable;
}

/** Repeats a call until the cluster answers, the session ends, or `hasTime` returns false. */
export async function persist<T>(session: Session, call: () => Promise<T>, hasTime = () => true): Promise<T> {
  for (;;) {
    try {
      return await call();
    } catch (error) {
      if (!isUnanswered(error) || session.signal.aborted || !hasTime()) throw error;
    }
    await delay(RETRY_DELAY_MS, undefined, { signal: session.signal }).catch(() => session.signal.throwIfAborted());
  }
}

/** Returns the stored result of an earlier attempt, or throws the error that explains why there is none. */
export function replay(key: string, { outcome, record }: BeginRecordResponse): unknown {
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
  if (record && outcome === BeginOutcome.FAILED && record.state === RecordState.COMPLETED) {
    throw new ResultNotKept(record.error, { reason: "RESULT_NOT_KEPT", facts });
  }
  if (record && outcome === BeginOutcome.FAILED && !record.error.startsWith(INTERRUPTED)) {
    throw new RecordFailed(record.error || `${where} failed permanently`, { reason: "RECORD_FAILED", facts });
  }
  const which = record?.name ? `${record.name}${record.detail && ` (${record.detail})`}, ${where},` : where;
  const message =
    `${which} is in doubt: it ended without a clear answer or was lost in a restore, so it may have happened. ` +
    "It is not repeated until someone has checked that, and has recorded it with `tenure dedup resolve`";
  throw new RecordUnknown(message, { reason: "RECORD_UNKNOWN", facts });
}

/** The exclusive right to do the work of a key. */
export class Attempt {
  constructor(
    private readonly session: Session,
    private readonly log: Logger,
    private readonly id: { key: string; attempt: number },
  ) {}

  /** Calls `work` and records its outcome. Returns or throws what `work` did, even if the recording fails. */
  async perform<T>(work: () => T | PromiseLike<T>, policy: Policy): Promise<T> {
    const requests = new RequestLog();
    let value: T;
    try {
      value = await requests.observe(work);
    } catch (error) {
      await this.fail(errorText(error), this.judge(error, policy, requests));
      throw error;
    }
    return this.keep(value);
  }

  /** Records that the work is done, with its result if that can be stored. */
  async keep<T>(value: T): Promise<T> {
    const stored = storeResult(value, "effect");
    if (isResponse(value)) {
      this.log.warn(`${this} returned a Response, of which later calls get only the status. Return the data instead`);
    }
    const withoutResult = (whyNot: string): Promise<unknown> => {
      const error = shorten(`it was done, but its result cannot be stored: ${whyNot}`, ERROR_BYTES_MAX);
      this.log.warn(`${this}: ${quoted(error)}`);
      return persist(this.session, () => this.session.call("failRecord", { ...this.id, error, tookEffect: true }));
    };
    try {
      if (!stored.bytes) await withoutResult(stored.whyNot);
      else {
        const complete = () => this.session.call("completeRecord", { ...this.id, result: stored.bytes });
        await persist(this.session, complete).catch((error: unknown) => {
          // A cluster that is full, or runs an older release, may reject a result within the client's limit.
          if (error instanceof InvalidArgument || error instanceof LimitReached) return withoutResult(error.message);
          throw error;
        });
      }
    } catch (error) {
      this.log.error(`${this} succeeded but was not recorded, so it may be repeated or be in doubt: ${error}`);
    }
    return stored.value;
  }

  /** Ends the attempt without a result. Never rejects, because the caller has an error of its own to throw. */
  async fail(text: string, outcome: ErrorOutcome | "final"): Promise<void> {
    const inDoubt = outcome === "inDoubt";
    if (inDoubt) this.log.warn(`${this} is in doubt, and is not repeated until that is settled: ${quoted(text)}`);
    const error = shorten(inDoubt ? `${INTERRUPTED}${text})` : text, ERROR_BYTES_MAX);
    const request = { ...this.id, error, retryable: outcome === "notDone" };
    const send = (fields: object) => persist(this.session, () => this.session.call("failRecord", fields));
    try {
      await send({ ...request, inDoubt }).catch((rejection: unknown) => {
        if (rejection instanceof TenureError && rejection.reason === "UNKNOWN_FIELD") return send(request);
        throw rejection;
      });
    } catch (failure) {
      this.log.warn(`${this} could not be ended: ${failure}`);
    }
  }

  private judge(error: unknown, policy: Policy, requests: RequestLog): ErrorOutcome | "final" {
    try {
      if (policy.isFinal?.(error) === true) return "final";
      if (policy.repeat) return "notDone";
      const chosen: unknown = policy.classify?.(error) ?? undefined;
      if (chosen === "notDone" || chosen === "inDoubt") return chosen;
      if (chosen instanceof Promise) chosen.catch(() => {});
      if (chosen !== undefined) throw new TypeError('classify must return "notDone", "inDoubt" or undefined');
      const outcome = classifyError(error);
      const triesUnseen = outcome === "notDone" && requests.count === 0 && mayHideRetries(error);
      return requests.hasDoubt || triesUnseen ? "inDoubt" : (outcome ?? policy.otherErrors ?? "notDone");
    } catch (failure) {
      this.log.error(`the error of ${this} could not be classified: ${quoted(errorText(failure))}`);
      return policy.repeat ? "notDone" : "inDoubt";
    }
  }

  toString(): string {
    return `attempt ${this.id.attempt} at ${quoted(this.id.key)}`;
  }
}

/**
 * What an agent knows about the failures of models, from which it decides when to send a request again.
 *
 * A model backs off once FAILURES_MAX different requests have had unconfirmed failures since its last answer. A single
 * request backs off after as many of its own, so it cannot stop the others. After each pause, one request is sent as a
 * probe. A pause is as long as the backoff has lasted, so pauses double. A failure that costs nothing needs no pause.
 *
 * A request is *at fault* if it has failed again FAILURES_MAX times while the model mostly answered other requests.
 */

import { remember } from "./recent.js";

const FAILURES_MAX = 3;
const PAUSE_MIN_MS = 5_000;
const PAUSE_MAX_MS = 900_000;

const models = new WeakMap<object, Map<string, Model>>();

export class Backoff {
  until = 0;

  constructor(private readonly since: number) {}

  /** Starts the next pause, and returns its length. */
  pause(now: number): number {
    const ms = Math.min(Math.max(now - this.since, PAUSE_MIN_MS), PAUSE_MAX_MS);
    this.until = now + ms;
    return ms;
  }
}

interface FailedRequest {
  /** The model's answers minus its failures, after the request's last failure. */
  balance: number;
  /** The run in which it failed last. */
  runId: string;
  faults: number;
  unconfirmed: number;
  backoff?: Backoff;
}

/** One model at one endpoint. */
export class Model {
  answers = 0;
  #answersMinusFailures = 0;
  /** The first requests with an unconfirmed failure since the last answer. */
  readonly #unanswered = new Set<string>();
  #backoff: Backoff | undefined;
  readonly #failedRequests = new Map<string, FailedRequest>();

  /** Returns whether the request must also wait for the pauses of other replicas. */
  followsReplicas(request: string): boolean {
    return this.#backoff !== undefined || this.#unanswered.has(request);
  }

  /** Returns the backoffs that the request probes, or undefined if it must wait. */
  admit(request: string, now: number): Backoff[] | undefined {
    const backoffs = [this.#backoff, this.#failedRequests.get(request)?.backoff].filter((each) => each !== undefined);
    if (backoffs.some((each) => now < each.until)) return undefined;
    // The next pause starts now, so that this request is the only probe.
    for (const each of backoffs) each.pause(now);
    return backoffs;
  }

  /** Backs off because another replica does. */
  joinBackoff(request: string, now: number): void {
    const failed = this.#failedRequests.get(request);
    if (this.#backoff) this.#backoff.until = now + PAUSE_MIN_MS;
    else if (failed) failed.backoff ??= new Backoff(now);
  }

  noteAnswer(request: string): void {
    this.answers++;
    this.#answersMinusFailures++;
    this.#unanswered.clear();
    this.#backoff = undefined;
    this.#failedRequests.delete(request);
  }

  /** Counts a failure of any kind. Returns whether the request is at fault. */
  noteFailure(request: string, runId: string): boolean {
    const failed = this.#failedRequests.get(request) ?? {
      balance: this.#answersMinusFailures,
      runId,
      faults: 0,
      unconfirmed: 0,
    };
    remember(this.#failedRequests, request, failed);
    const hasMostlyAnsweredSince = this.#answersMinusFailures > failed.balance;
    // Only failures in different runs count, so an SDK's quick retries add no faults.
    if (failed.runId !== runId && hasMostlyAnsweredSince) failed.faults++;
    this.#answersMinusFailures--;
    failed.balance = this.#answersMinusFailures;
    failed.runId = runId;
    return failed.faults >= FAILURES_MAX;
  }

  /**
   * Notes that a failure, which `noteFailure` has counted, may have been billed. Returns the pause to share with other
   * replicas, or 0. `answersBefore` is the value of `answers` when the request was sent.
   */
  noteUnconfirmed(request: string, answersBefore: number, now: number): number {
    const ownPause = this.#backOffRequest(request, now);
    const hasAnsweredSince = this.answers > answersBefore;
    if (hasAnsweredSince) return 0; // The model works, so no other request needs to wait.
    // The whole model backs off only once enough different requests have failed.
    if (!this.#backoff) {
      this.#unanswered.add(request);
      if (this.#unanswered.size < FAILURES_MAX) return ownPause;
      this.#backoff = new Backoff(now);
    }
    return this.#backoff.pause(now);
  }

  /** Counts an unconfirmed failure of one request. Returns the pause that this starts for that request, or 0. */
  #backOffRequest(request: string, now: number): number {
    const failed = this.#failedRequests.get(request);
    if (!failed) return 0;
    failed.unconfirmed += 1;
    if (failed.unconfirmed >= FAILURES_MAX) failed.backoff ??= new Backoff(now);
    return failed.backoff?.pause(now) ?? 0;
  }
}

/** Returns the state that all metered functions of an agent share, even if each run creates its own. */
export function modelOf(connection: object, name: string): Model {
  const known = models.get(connection) ?? new Map<string, Model>();
  models.set(connection, known);
  const model = known.get(name) ?? new Model();
  remember(known, name, model);
  return model;
}

/**
 * The state of one run in this process: its deadline, its interruption and its unfinished work.
 *
 * A message can be arbitrarily old when it is read, so no deadline counts from its arrival.
 */

import { setMaxListeners } from "node:events";
import { setImmediate as nextIteration, setTimeout as sleep } from "node:timers/promises";
import { now } from "../base/clock.js";
import type { EffectDurations } from "../base/effect-durations.js";
import { RunEnded } from "../base/errors.js";
import { JobService, type Run as RunMessage } from "../base/generated/tenure/v1/job_pb.js";
import type { Logger } from "../base/log.js";
import { HANDED_OVER, WAITING } from "../base/suspensions.js";
import type { Connection, Session } from "../session/connection/types.js";
import { Account } from "./account.js";
import type { RunContext } from "./context.js";
import { currentRun } from "./current.js";
import type { Durable, ProviderErrors } from "./extensions.js";
import { isDeferred } from "./failures.js";
import { OpenEffects } from "./open-effects.js";
import { CallLog } from "./reporting/call-log.js";
import { SeenStops } from "./seen-stops.js";
import { Calls } from "./unawaited.js";
import { Waits } from "./waits.js";

const TIMER_MAX_MS = 2 ** 31 - 1;
/** The sidecar interrupts a run that times out. If that message does not come, the run is aborted this much later. */
const DEADLINE_SLACK_MS = 500;
/** A run starts unconfirmed if its message is at most this old, and has lost at most this fraction of its time. */
const FRESH_MS = 500;
const FRESH_FRACTION = 0.02;
const CONFIRM_TIMEOUT_MS = 2_000;
const CONFIRM_RETRY_MS = 100;
const CONFIRMATIONS_MAX = 3;
/** The time that an overdue handler has after its last effect, to return or to come to its next call. */
const AFTER_EFFECTS_MS = 2_000;
/** The end of the grace period, in which a cancelled run stops its effects and reports. It is at most half. */
const ACKNOWLEDGE_MS = 1_000;
const SESSION_ENDED = "session_ended";
export const CANCELLED = "cancelled";

export class Attempt implements RunContext {
  readonly receivedAt = now();
  /** Names the run in messages. */
  readonly label: string;
  readonly callLog: CallLog;
  readonly calls: Calls = new Calls(this);
  readonly costs: Account;
  readonly waits: Waits = new Waits(this, currentRun);
  readonly seenStops: SeenStops = new SeenStops(this);
  durable: Durable | undefined;
  readonly unfinished = new Set<object>();
  handler: unknown;
  hasReadCheckpoint = false;
  hasNewCheckpoint = false;
  /** Fails a run that had no durable calls when `reject` was called. */
  rejection: RunEnded | undefined;
  readonly effects = new OpenEffects(() => this.#onEffectEnd());
  shouldHandOver = false;
  isOverdue = false;
  cause: string | undefined;
  /** True if the sidecar has asked the handler to stop. */
  interrupted = false;
  /** True if the run has ended in the cluster, so that there is nothing to report. */
  lost = false;
  /** True from the call of the handler until it and its steps and effects have ended. */
  working = false;
  readonly pending = new Set<Promise<unknown>>();
  /** Called when the run may have less time than before. */
  onChange = (): void => {};
  readonly #stopCalls = new AbortController();
  readonly signal: AbortSignal = this.#stopCalls.signal;
  readonly #stopHandler = new AbortController();
  /** Aborts with the handler's signal. After a lost session or a cancelled occurrence, it lets the open effects finish first. */
  readonly cancellation: AbortSignal = this.#stopHandler.signal;
  #deadline: number;
  #timer: NodeJS.Timeout | undefined;
  #hasHandlerEnded = false;

  constructor(
    readonly connection: Connection,
    readonly session: Session,
    readonly message: RunMessage,
    readonly log: Logger,
    readonly providers: ProviderErrors,
    readonly durations: EffectDurations,
  ) {
    this.label = `run ${message.runId} of ${JSON.stringify(message.job)}`;
    this.callLog = new CallLog(this, currentRun);
    setMaxListeners(0, this.signal, this.cancellation); // Any number of calls may wait at once.
    const latest = this.receivedAt + Number(message.remainingMs);
    this.#deadline = Math.min(latest, session.localTime(message.deadlineMs));
    this.#setTimer(latest + DEADLINE_SLACK_MS, () => this.abort("timeout"));
    this.costs = new Account(this);
  }

  /** True once the deadline or the grace period has passed. */
  get expired(): boolean {
    return now() >= this.#deadline;
  }

  /** True if the run was aborted between two calls, and its handler is not to blame. */
  get isSuspended(): boolean {
    return this.cause === WAITING || this.cause === HANDED_OVER;
  }

  get valid(): boolean {
    return this.cause === undefined && this.remainingMs() > 0;
  }

  remainingMs(): number {
    if (this.#hasHandlerEnded || this.lost) return 0;
    const leftMs = Math.min(this.#deadline - now(), this.session.remainingMs());
    return Math.max(leftMs, 0);
  }

  untilDeadlineMs(): number {
    return this.remainingMs() > 0 ? Math.max(this.#deadline - now(), 0) : 0;
  }

  findStop(): RunEnded | undefined {
    if (this.signal.aborted) return this.signal.reason;
    if (this.#hasHandlerEnded)
      return this.#endedError("its handler has returned. Await every step and effect in the handler");
    if (this.valid) return undefined;
    return this.#endedError(this.expired ? "its deadline has passed" : "its session may have expired");
  }

  throwIfEnded(): void {
    const stop = this.findStop();
    if (!stop) return;
    this.seenStops.noteError();
    throw stop;
  }

  /** Makes the attempt fail, even if the handler catches this error. */
  reject(error: RunEnded): void {
    if (this.durable) this.durable.reject(error);
    else this.rejection ??= error;
  }

  isDeferredBy(error: unknown): boolean {
    return isDeferred(error, this.providers);
  }

  track<T>(work: Promise<T>): Promise<T> {
    const forget = (): void => {
      this.pending.delete(work);
      this.onChange();
    };
    this.pending.add(work);
    work.then(forget, forget);
    return work;
  }

  /** Waits until the run is known to be current or has been aborted. */
  async confirm(): Promise<void> {
    await nextIteration(); // An interrupt may be queued right behind the run.
    const { remainingMs, deadlineMs } = this.message;
    // How long ago the sidecar may have computed `remainingMs`.
    const ageMs = now() + Number(remainingMs) - this.#deadline;
    // The floor keeps a run with a short timeout from always needing a confirmation.
    const toleratedMs = Math.max(Number(remainingMs) * FRESH_FRACTION, FRESH_MS / 10);
    if (ageMs <= Math.min(toleratedMs, FRESH_MS)) return;

    for (let tries = 1; !this.signal.aborted; tries++) {
      const sentAt = now();
      const answered = await this.#refresh();
      // The loop may have been blocked again, so an answer can be old too.
      if (answered && (now() - sentAt <= FRESH_MS || tries >= CONFIRMATIONS_MAX)) return;
      if (tries >= CONFIRMATIONS_MAX && !this.interrupted) {
        // GetRun keeps failing.
        // The stream has delivered any interrupt by now, so use the deadline of the run's message.
        this.#deadline = this.session.localTime(deadlineMs);
        return;
      }
      if (!answered) await sleep(CONFIRM_RETRY_MS);
    }
  }

  /** Applies an interrupt of the sidecar. The grace period ends no later than it does in the cluster. */
  interrupt(cause: string, reason: string, graceMs: bigint, deadlineMs: bigint): void {
    if (this.#hasHandlerEnded || this.interrupted) return;
    this.interrupted = true;
    // The message may be old, so the grace period may end before `latest`.
    const latest = now() + Number(graceMs);
    this.#deadline = Math.min(latest, this.session.localTime(deadlineMs));
    this.abort(cause, reason);
    this.cause = cause; // The sidecar's cause replaces that of an earlier, local abort.
    this.#setTimer(this.#deadline - Math.min(ACKNOWLEDGE_MS, Number(graceMs) / 2), () => {
      this.abort("timeout"); // This stops the effects that a cancelled run has waited for.
      this.#setTimer(latest, () => this.warnIfStuck());
    });
    this.onChange();
  }

  /** Stops new calls, and aborts the handler's signal unless open effects may finish first. The first cause stays. */
  abort(cause: string, reason = ""): void {
    if (!this.#hasHandlerEnded && this.cause === undefined) this.#invalidate(cause, reason);
    const waitsForEffects =
      cause === CANCELLED ? this.effects.size > 0 : cause === SESSION_ENDED && this.effects.mayOutliveSession;
    if (!this.signal.aborted || waitsForEffects) return;
    this.#stopHandler.abort(this.signal.reason);
    this.seenStops.abort(this.signal.reason);
  }

  handOver(): void {
    this.waits.stop();
    this.shouldHandOver = !this.message.atMostOnce;
  }

  /** Aborts the handler at the default deadline of a shutdown, but never inside an effect. */
  stopAfterEffects(): void {
    this.isOverdue = true;
    if (!this.effects.size) this.abort("stopped");
    else this.log.info(`${this.label} delays the shutdown until its effects have ended`);
  }

  /** Resumes a cancellation or a shutdown that has waited for the last effect. */
  #onEffectEnd(): void {
    if (this.effects.size) return;
    // Aborting again now reaches the handler's own signal.
    if (this.cause !== undefined) this.abort(this.cause);
    else if (this.isOverdue) setTimeout(() => this.stopAfterEffects(), AFTER_EFFECTS_MS).unref();
  }

  /** Aborts `signal`, which stops new calls. The handler's own signal is left to `abort`. */
  #invalidate(cause: string, reason: string): void {
    this.cause = cause;
    if (this.working) this.log.info(`${this.label} must stop: ${cause}`);
    if (!this.isSuspended) this.callLog.interrupt();
    this.#stopCalls.abort(this.#endedError(reason ? `${cause} (${JSON.stringify(reason)})` : cause));
    this.waits.stop();
    this.onChange();
  }

  /** Aborts a run that has ended in the cluster. */
  lose(cause = SESSION_ENDED): void {
    this.lost = true;
    this.abort(cause);
    this.onChange();
  }

  warnIfStuck(): void {
    if (!this.working) return;
    const remedy = "Pass run.signal to the calls that it waits for";
    this.log.error(`the handler of ${this.label} has not stopped (${this.cause}). ${remedy}`);
  }

  /** Makes the run invalid for whatever its handler has left behind. */
  end(): void {
    this.#hasHandlerEnded = true;
    this.working = false;
    this.waits.stop();
    clearTimeout(this.#timer);
  }

  /** Reads the run from the cluster and applies its state. Returns whether the cluster has answered. */
  async #refresh(): Promise<boolean> {
    const sentAt = now();
    try {
      const options = { timeoutMs: CONFIRM_TIMEOUT_MS, signal: this.signal };
      const { run } = await this.connection.unary(JobService.method.getRun, { runId: this.message.runId }, options);
      if (!run) return false;
      if (run.interrupted) this.interrupt(run.interruptCause, run.interruptReason, run.remainingMs, run.deadlineMs);
      // An answer from before an interrupt must not extend the grace period.
      if (run.interrupted === this.interrupted) this.#deadline = sentAt + Number(run.remainingMs);
      return true;
    } catch (error) {
      // After an interrupt, the run may be gone because its report has arrived first.
      if (error instanceof RunEnded && !this.interrupted) this.lose("lost");
      return error instanceof RunEnded;
    }
  }

  /**
   * Schedules `action` in place of the pending one. The timer is set again if it fires early, as in a very long wait.
   */
  #setTimer(time: number, action: () => void): void {
    clearTimeout(this.#timer);
    const check = (): void => {
      if (now() >= time) action();
      else this.#setTimer(time, action);
    };
    this.#timer = setTimeout(check, Math.min(Math.max(time - now(), 1), TIMER_MAX_MS)).unref();
  }

  #endedError(why: string): RunEnded {
    return new RunEnded(`${this.label} must stop: ${why}`, { reason: "RUN_INTERRUPTED" });
  }
}

/** The object that a job's handler receives. */

import type { Cost } from "../base/amounts.js";
import { runKey } from "../base/codec/keys.js";
import { decodeValue, encodeValue, VALUE_BYTES_MAX } from "../base/codec/values.js";
import { InvalidArgument, RunEnded, SessionLost } from "../base/errors.js";
import { resource } from "../base/inputs/marks.js";
import { STORE_ELSEWHERE } from "../base/remedies.js";
import type { Reservation, ReserveOptions } from "../jobs/account.js";
import type { Attempt } from "../jobs/attempt.js";
import { type CommandOptions, type CommandResult, runCommand } from "../jobs/commands/command.js";
import { IS_RUN } from "../jobs/marks.js";

/** Does the work of one run. Its result is stored: bytes, text or JSON of at most 900,000 bytes. */
export type Handler<Payload = unknown> = (run: Run<Payload>) => unknown;

/** One attempt at one occurrence of a job. */
export class Run<Payload = unknown> {
  /** The ID of this run. Each attempt has a different one. */
  readonly id: string;
  readonly tenant: string;
  /** The name of the job, without the tenant. */
  readonly job: string;
  /** The trigger's group, or "" if it has none. */
  readonly group: string;
  /** The payload of the job or the trigger. With a `schema`, it is that schema's output. */
  readonly payload: Payload;
  /** The due time, which is the same in all attempts. */
  readonly due: Date;
  /** The time zone of the job's schedule, such as "Europe/Berlin". */
  readonly zone: string;
  /** The attempt number, starting at 1. */
  readonly attempt: number;
  /** The fencing token, which is larger than that of every earlier run. */
  readonly token: bigint;
  /** True if other runs of the job may be active. A receiver may then compare tokens only in a `group`. */
  readonly mayOverlap: boolean;
  /**
   * Aborts with `RunEnded` after a kill, a timeout, `cancelOccurrence`, a shutdown or a lost session. Pass it to every
   * slow call. In the last three cases, it first lets a running effect finish.
   *
   * Once the handler has seen a stop, its return is no success. It sees one by reading the aborted signal, through a
   * listener that is still attached, from `valid` or `remainingMs`, or as `RunEnded`.
   */
  readonly signal: AbortSignal;
  readonly #attempt: Attempt;
  #checkpoint: Uint8Array;

  static {
    Object.defineProperty(resource(Run.prototype), IS_RUN, { value: true });
  }

  /** Only the agent creates runs. In tests, use `runHandler` of "tenure/testing". */
  constructor(attempt: Attempt, payload: Payload) {
    const { message } = attempt;
    this.id = message.runId;
    this.tenant = message.tenant;
    this.job = message.job;
    this.group = message.group;
    this.payload = payload;
    this.due = new Date(Number(message.dueWallMs));
    this.zone = message.zone || "UTC";
    this.attempt = message.attempt;
    this.token = message.token;
    this.mayOverlap = message.mayOverlap;
    this.signal = attempt.seenStops.signal;
    this.#attempt = attempt;
    this.#checkpoint = message.checkpoint;
  }

  /**
   * The same in all attempts at this occurrence, and unique otherwise. It is safe in headers and file names.
   *
   * Inside an effect with `scope: "job"` that another occurrence may already have done, it is that occurrence's key, so
   * that the receiver recognizes the repeat.
   */
  get idempotencyKey(): string {
    return this.#attempt.durable?.firstOccurrence || this.#attempt.message.idempotencyKey;
  }

  /** Returns an idempotency key for one of several effects of this occurrence. */
  key(suffix: string): string {
    return runKey({ ...this.#attempt.message, idempotencyKey: this.idempotencyKey }, suffix);
  }

  /** True if the handler may act now. Unlike `signal`, this reads the clock, so it sees a deadline that has just passed. */
  get valid(): boolean {
    return !this.#attempt.seenStops.note(!this.#attempt.valid);
  }

  /** Throws `RunEnded` unless the run is `valid`, or if a shutdown has ended its wait for a limit or a budget. */
  throwIfEnded(): void {
    if (!this.valid) this.#attempt.throwIfEnded();
    if (this.#attempt.waits.cutShort) throw this.#attempt.waits.cutShort;
  }

  /** Returns how long the run is certain to belong to this agent. After an interrupt, this is the time to clean up. */
  remainingMs(): number {
    const leftMs = this.#attempt.remainingMs();
    this.#attempt.seenStops.note(!this.#attempt.valid);
    return leftMs;
  }

  /** The last state that this or an earlier attempt has stored with `checkpoint`, or undefined. */
  get lastCheckpoint(): unknown {
    this.#attempt.hasReadCheckpoint = true;
    this.#attempt.durable?.noteCheckpointLoaded();
    return this.#checkpoint.length ? decodeValue(this.#checkpoint) : undefined;
  }

  /** Stores a state for the next attempt: bytes, text or JSON of at most 900,000 bytes. */
  checkpoint(state: unknown): Promise<void> {
    const { session, label } = this.#attempt;
    const save = async (): Promise<void> => {
      this.#attempt.durable?.throwIfStopped("run.checkpoint");
      const data = encodeValue(state, "state");
      if (data.length > VALUE_BYTES_MAX) {
        const message = `the state has ${data.length} bytes; at most ${VALUE_BYTES_MAX} are stored. ${STORE_ELSEWHERE}`;
        throw new InvalidArgument(message, { reason: "TOO_LARGE", facts: { field: "state" } });
      }

      await this.#attempt.durable?.beforeCheckpoint();
      try {
        await session.call("checkpointRun", { runId: this.id, token: this.token, state: data });
      } catch (cause) {
        if (cause instanceof RunEnded || cause instanceof SessionLost) this.#attempt.seenStops.noteError();
        if (!(cause instanceof SessionLost)) throw cause;
        throw new RunEnded(`${label} must stop: ${cause.message}`, { reason: cause.reason, cause });
      }

      // Only a state that differs from the one that the attempt started with counts as progress.
      this.#attempt.hasNewCheckpoint = Buffer.compare(data, this.#attempt.message.checkpoint) !== 0;
      this.#checkpoint = data;
      this.#attempt.costs.checkpointed();
    };
    return this.#attempt.calls.start("run.checkpoint", save, "checkpoint");
  }

  /**
   * Runs a command, without a shell, whose process group stops with the run. Other child processes are left alone.
   *
   * When `signal` aborts, the group gets SIGTERM, and SIGKILL before the run is reported. The call then rejects.
   * In an effect, a command that cannot start leaves the effect in doubt, unless you throw `NotDone` instead.
   */
  command(argv: readonly string[], options: CommandOptions = {}): Promise<CommandResult> {
    // Stopping a command inside an effect would leave that effect in doubt, so it gets the signal that aborts later.
    const signal = this.#attempt.durable?.isInsideEffect ? this.#attempt.cancellation : this.#attempt.signal;
    const work = () =>
      runCommand(this.#attempt, signal, argv, options).catch((error) => {
        if (!(error instanceof RunEnded)) throw error;
        this.#attempt.seenStops.noteError();
        this.#attempt.reject(error); // The handler may already have returned.
        throw error;
      });
    return this.#attempt.calls.start("run.command", work, "command");
  }

  /** Reserves the highest cost of one call from the job's budgets. Rejects with `OverBudget` if it does not fit. */
  reserve(options: ReserveOptions): Promise<Reservation> {
    return this.#attempt.costs.reserve(options);
  }

  /** Counts a cost that is known only after the call. This never waits, so it can exceed a budget. */
  spend(cost: Cost): void {
    this.#attempt.costs.spend(cost);
  }

  /** The cost of this attempt so far, without open reservations. */
  get spent(): Required<Cost> {
    return this.#attempt.costs.spent;
  }
}

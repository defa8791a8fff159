/** Keeps a session open while an agent serves, and shuts its leaders and runs down gracefully. */

import { AsyncLocalStorage } from "node:async_hooks";
import { setImmediate as nextIteration, setTimeout as sleep } from "node:timers/promises";
import { now } from "../base/clock.js";
import { AgentClosed, Indefinite, SessionLost, Unavailable } from "../base/errors.js";
import type { Logger } from "../base/log.js";
import { pause, shareListener } from "../base/signals.js";
import { isTooOld } from "./connection/failures.js";
import type { Connection, Session } from "./connection/types.js";
import { countUnconfirmed } from "./leases/leases.js";

const RETRY_MS = 200;
const FINISH_MS = 20_000;
const WARN_AGAIN_MS = 60_000;
/** The time that aborted handlers have to clean up, and the time for the last reports after that. */
const CLEAN_UP_MS = 5_000;
export const FLUSH_MS = 2_000;
export const TIMER_MAX_MS = 2 ** 31 - 1;
/** The number of terms that a shutdown stops at once, and the number of unconfirmed releases that delays the next. */
const WAVE_SIZE = 64;
const WAVE_POLL_MS = 2;
/** The time for which leaders take turns before the event loop gets to its other work. */
const SLICE_MS = 10;

/** A `Leader` (election/leaders.ts). */
interface Candidate {
  readonly working: boolean;
  serve(stop: AbortSignal, turns: Turns): Promise<void>;
  close(finishMs: number): void;
}

/** An `Attempt` (jobs/attempt.ts). */
interface ActiveRun {
  readonly working: boolean;
  readonly cancellation: AbortSignal;
  abort(cause: string): void;
  stopAfterEffects(): void;
  warnIfStuck(): void;
}

/** A `Worker` (jobs/worker.ts). */
export interface RunTaker {
  readonly runs: Iterable<ActiveRun>;
  announce(session: Session): Promise<void>;
  handOver(finishMs: number | undefined): void;
  withdraw(): Promise<void>;
  close(): void;
}

/**
 * Paces the campaigns of a replica and the starts of its terms, so that thousands of them do not block the event loop.
 * Their order is random, so replicas that start together are each first for an equal part of the elections.
 */
export class Turns {
  readonly #waiting: (() => void)[] = [];
  #isGiving = false;

  constructor(
    private readonly connection: Connection,
    private readonly stop: AbortSignal,
  ) {}

  /** Resolves at the caller's turn. Until the replica stops, nobody gets one without a session. */
  take(): Promise<void> {
    return new Promise((resolve) => {
      const waiting = this.#waiting;
      const at = Math.floor(Math.random() * (waiting.length + 1));
      waiting.push(waiting[at] ?? resolve);
      waiting[at] = resolve;
      if (!this.#isGiving) void this.#give();
    });
  }

  async #give(): Promise<void> {
    this.#isGiving = true;
    while (this.#waiting.length) {
      await this.#untilConnected();
      const endsAt = now() + SLICE_MS;
      // The `await` lets the callers continue, so that their work counts against the slice.
      do await this.#waiting.pop()?.();
      while (this.#waiting.length && now() < endsAt);
      await nextIteration();
    }
    this.#isGiving = false;
  }

  async #untilConnected(): Promise<void> {
    const { stop: signal } = this;
    while (!signal.aborted && !(await this.connection.session({ signal }).catch(() => pause(RETRY_MS, signal))));
  }
}

/** Serves once. */
export class Replica {
  /** True once newer code serves instead. */
  replaced = false;
  /** Unset until the agent has a job. Call `wake` after setting it. */
  worker: RunTaker | undefined;
  /** The ends of the drains that sidecars have announced before there was a worker, by `performance.now`. */
  readonly missedDrains: number[] = [];
  readonly #leaders = new Set<Candidate>();
  readonly #stopping = new AbortController();
  /** Aborts when the shutdown starts. */
  readonly signal: AbortSignal = this.#stopping.signal;
  readonly #turns: Turns;
  #waking: NodeJS.Immediate | undefined;
  readonly #waiters = new Set<() => void>();
  /** Gives handlers the context of the code that serves, and not that of the call which opened the session. */
  readonly inCallersContext = AsyncLocalStorage.snapshot();
  #isAborted = false;
  #isOverdue = false;
  #finishMs: number | undefined;
  #cleanUpMs = CLEAN_UP_MS;

  constructor(
    readonly connection: Connection,
    readonly log: Logger,
  ) {
    shareListener(this.signal);
    this.#turns = new Turns(connection, this.signal);
  }

  /** True while a handler or a leader's function is running. */
  get working(): boolean {
    return this.isLeading || this.#runs.some((each) => each.working);
  }

  /** True while a leader's function is running. */
  get isLeading(): boolean {
    return [...this.#leaders].some((each) => each.working);
  }

  /** True if a run that still arrives is returned without starting. */
  get returnsRuns(): boolean {
    return this.#isAborted || this.#isOverdue || this.replaced;
  }

  get #runs(): ActiveRun[] {
    return [...(this.worker?.runs ?? [])];
  }

  /** Serves until `stop`, and then shuts down. Rejects if the sidecar rejects the agent or its jobs. */
  async serve(finishMs?: number): Promise<void> {
    this.#finishMs = finishMs;
    try {
      await this.#connectUntilStopped();
    } finally {
      this.stop();
      await this.#shutDown(finishMs);
      this.worker?.close();
    }
  }

  /** Lets a leader campaign until `stop`, or until it is removed. */
  addLeader(leader: Candidate): void {
    this.#leaders.add(leader);
    void this.inCallersContext(() => leader.serve(this.signal, this.#turns)).finally(() => {
      this.#leaders.delete(leader);
      // A check scans the leaders, so all those that end together share one.
      clearImmediate(this.#waking);
      this.#waking = setImmediate(this.wake);
    });
  }

  /** Takes no further runs, withdraws all campaigns, stops the leaders, and lets the handlers finish. */
  stop(): void {
    const isFirst = !this.signal.aborted;
    this.#stopping.abort();
    if (isFirst) void this.#stopTerms();
    this.wake();
  }

  /**
   * Stops many terms in waves. Stopped at once, they would all be without a leader until the cluster had worked through
   * their releases. The second half of the shutdown's time is left for the cleanup.
   */
  async #stopTerms(): Promise<void> {
    const finishMs = this.#finishMs ?? FINISH_MS;
    const startedAt = now();
    const pacedMs = this.#leaders.size > WAVE_SIZE ? Math.min(finishMs, FINISH_MS) / 2 : 0;
    const leaders = [...this.#leaders].filter((each) => each.working);
    while (leaders.length) {
      while (now() < startedAt + pacedMs && !this.connection.problem) {
        await sleep(WAVE_POLL_MS, undefined, { ref: false });
        if (countUnconfirmed(this.connection) < WAVE_SIZE) break;
      }
      for (const leader of leaders.splice(0, WAVE_SIZE)) leader.close(startedAt + finishMs - now());
    }
  }

  /** Lets other replicas continue the runs that do not finish in time. Call `stop` too. */
  handOver(): void {
    this.worker?.handOver(this.#finishMs);
  }

  /** Like `abortRuns`, but also stops all terms at once, and does not let their open keys finish. */
  abortAll(cleanUpMs = CLEAN_UP_MS): void {
    this.abortRuns(cleanUpMs);
    for (const leader of this.#leaders) leader.close(0);
  }

  /** Stops, and aborts the handlers, which must end within `cleanUpMs`. */
  abortRuns(cleanUpMs: number): void {
    if (!this.#isAborted) this.#cleanUpMs = cleanUpMs;
    this.#isAborted = true;
    for (const attempt of this.#runs) attempt.abort("stopped");
    this.stop();
  }

  /** Rechecks everything that is waited for, such as whether a job was added. */
  readonly wake = (): void => {
    for (const check of this.#waiters) check();
  };

  async #connectUntilStopped(): Promise<void> {
    const { signal } = this.#stopping;
    let warnedAt = Number.NEGATIVE_INFINITY;
    let wasTooOld = false;
    this.log.info("connecting to a sidecar");
    while (!signal.aborted) {
      try {
        const session = await this.connection.session({ signal });
        wasTooOld = false;
        if (!this.worker) {
          session.signal.addEventListener("abort", this.wake);
          const unsubscribe = session.subscribe((event) => {
            if (event.case === "draining") this.missedDrains.push(performance.now() + Number(event.value.stopsInMs));
          });
          await this.until(() => signal.aborted || session.signal.aborted || this.worker !== undefined);
          unsubscribe();
        }
        await this.worker?.announce(session);
      } catch (error) {
        if (signal.aborted || error instanceof AgentClosed) return;
        // A lost session is replaced, unless the client's own thread has failed.
        const lost = error instanceof SessionLost && error.reason !== "CLIENT_FAILED";
        const isTransient = lost || error instanceof Unavailable || error instanceof Indefinite;
        if (!isTransient) throw error;
        if (performance.now() - warnedAt >= WARN_AGAIN_MS || (isTooOld(error) && !wasTooOld)) {
          warnedAt = performance.now();
          wasTooOld = isTooOld(error);
          this.log.warn(`cannot ${this.worker ? "serve jobs" : "campaign"} yet, retrying: ${error.message}`);
        }
        await sleep(RETRY_MS, undefined, { signal }).catch(() => {});
      }
    }
  }

  /**
   * Shuts down in stages: lets the runs finish, aborts the rest, and waits for their reports and late outcomes. Without
   * an explicit time, open effects may finish past the deadline.
   */
  async #shutDown(explicitMs: number | undefined): Promise<void> {
    const finishMs = explicitMs ?? FINISH_MS;
    const deadline = performance.now() + finishMs;
    const isIdle = (): boolean => !this.#runs.length && !this.working;
    if (this.#runs.length && !this.#isAborted) {
      this.log.info(
        `stopping: active runs (${this.#runs.length}) have ${finishMs / 1000} s to finish or to be handed over; a second signal aborts them`,
      );
    }

    // Runs can still arrive until the withdrawal is answered, so being idle counts only after that.
    let withdrawn = false;
    void Promise.resolve(this.worker?.withdraw()).then(() => {
      withdrawn = true;
      this.wake();
    });
    await this.until(() => this.#isAborted || (withdrawn && isIdle()), finishMs);

    this.#isOverdue = true;
    if (explicitMs === undefined && !this.#isAborted) await this.#stopAfterEffects();
    for (const attempt of this.#runs) attempt.abort("stopped");
    await this.until(() => !this.working, this.#cleanUpMs);
    for (const attempt of this.#runs) attempt.warnIfStuck();

    // Wait for the reports, until only the runs with stuck handlers are left.
    await this.until(() => withdrawn && this.#runs.every((attempt) => attempt.working), FLUSH_MS);

    // The outcomes of effects from lost sessions always get a moment, and then the rest of the time unless aborted.
    const late = this.connection.lateOutcomes?.ended();
    if (!late) return;
    await this.#untilSettled(late, () => false, FLUSH_MS);
    await this.#untilSettled(late, () => this.#isAborted, Math.max(deadline - performance.now(), 0));
  }

  /** Aborts each run once its open effects have ended, and waits for that. */
  async #stopAfterEffects(): Promise<void> {
    for (const attempt of this.#runs) attempt.stopAfterEffects();
    const isOver = (attempt: ActiveRun) => attempt.cancellation.aborted || !attempt.working;
    await this.until(() => this.#isAborted || this.#runs.every(isOver));
  }

  async unlessStopped(work: Promise<unknown>): Promise<void> {
    await this.#untilSettled(work, () => this.#stopping.signal.aborted);
  }

  /** Waits for `work` and passes its error on. Returns without an error at the timeout, or once `givesUp`. */
  async #untilSettled(work: Promise<unknown>, givesUp: () => boolean, timeoutMs?: number): Promise<void> {
    let settled = false;
    void Promise.allSettled([work]).then(() => {
      settled = true;
      this.wake();
    });
    await this.until(() => settled || givesUp(), timeoutMs);
    if (settled) await work;
  }

  /** Resolves at the timeout, or once `condition` holds, which each `wake` checks. */
  until(condition: () => boolean, timeoutMs = Number.POSITIVE_INFINITY): Promise<void> {
    return new Promise((resolve) => {
      const done = (): void => {
        clearTimeout(timer);
        this.#waiters.delete(check);
        resolve();
      };
      const check = (): void => {
        if (condition()) done();
      };
      // The timer also keeps the process alive while it serves.
      const timer = timeoutMs > TIMER_MAX_MS ? setInterval(check, TIMER_MAX_MS) : setTimeout(done, timeoutMs);
      this.#waiters.add(check);
      check();
    });
  }
}

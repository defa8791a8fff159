/**
 * Announces the served jobs in each session, starts the assigned runs and the leaders, and shuts down gracefully.
 *
 * A run starts only once, even if it arrives both in a push and in the list of a new stream. A run that is missing
 * from that list is lost (requirement 14).
 */

import { AsyncLocalStorage } from "node:async_hooks";
import { setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { EffectDurations } from "../base/effect-durations.js";
import { AgentClosed, Indefinite, NotFound, SessionLost, Unavailable } from "../base/errors.js";
import type { Run as RunMessage } from "../base/generated/tenure/v1/job_pb.js";
import type { SwitchesChanged } from "../base/generated/tenure/v1/session_pb.js";
import type { Logger } from "../base/log.js";
import type { Leader } from "../election/leaders.js";
import { persist } from "../session/connection/resending.js";
import type { Connection, OperationRequest, Session, SessionEvent } from "../session/connection/types.js";
import { supports } from "../session/older-sidecars.js";
import { appliesTo, kills } from "../session/switches.js";
import { Attempt } from "./attempt.js";
import { deployJobs } from "./definitions/definitions.js";
import type { JobOptions } from "./definitions/options.js";
import type { Wiring } from "./execution.js";
import { decline, execute, type Served } from "./execution.js";
import { withStack } from "./failures.js";
import { HandOverTimer, USUAL_KILL_MS, waitBeforeHandOver } from "./hand-over-timer.js";
import { Slots } from "./slots.js";

const RETRY_MS = 200;
const FINISH_MS = 20_000;
const WARN_AGAIN_MS = 60_000;
/** The time that aborted handlers have to clean up, and the time for the last reports after that. */
const CLEAN_UP_MS = 5_000;
const FLUSH_MS = 2_000;
const TIMER_MAX_MS = 2 ** 31 - 1;
const STARTED_REMEMBERED_MAX = 4_096;

export interface Job extends Served {
  /** Unset if the job is defined elsewhere. */
  readonly definition?: JobOptions | undefined;
}

/** Serves once. */
export class Worker {
  /** True once newer code serves the jobs. A run that still arrives is then returned without starting. */
  replaced = false;
  /** Also has the lost runs of earlier sessions, whose ids a recreated cluster gives out again. */
  readonly #runs = new Set<Attempt>();
  /** These two hold run ids of the current session. */
  readonly #byId = new Map<string, Attempt>();
  readonly #startedIds = new Set<string>();
  /** The jobs without a definition whose names have been looked up. */
  readonly #checkedJobNames = new Set<string>();
  readonly #leaders = new Set<Leader>();
  readonly #stopping = new AbortController();
  readonly #waiters = new Set<() => void>();
  /** Gives handlers the context of the code that serves, and not that of the call which opened the session. */
  readonly #inCallersContext = AsyncLocalStorage.snapshot();
  #isAborted = false;
  readonly #handOverTimer = new HandOverTimer(() => this.#startHandOvers());
  readonly #durations = new EffectDurations(() => this.#handOverTimer.timeLeftMs());
  #finishMs: number | undefined;
  #isOverdue = false;
  /** True once the cluster knows recorded paths. An older one rejects the field. */
  #followsPaths = false;
  #cleanUpMs = CLEAN_UP_MS;
  #session: Session | undefined;
  readonly #slots: Slots;
  #announcement: OperationRequest<"serveJobs"> | undefined;

  constructor(
    private readonly connection: Connection,
    private readonly jobs: ReadonlyMap<string, Job>,
    slots: number,
    private readonly log: Logger,
    private readonly wiring: Wiring,
  ) {
    setMaxListeners(0, this.#stopping.signal);
    this.#slots = new Slots(slots, connection.settings?.ttlMs ?? TIMER_MAX_MS, this.#runs, () => {
      this.#updateWatchdog();
      this.wake();
    });
  }

  /** True while a handler or a leader's function is running. */
  get working(): boolean {
    return [...this.#runs, ...this.#leaders].some((each) => each.working);
  }

  /** Serves until `stop`, and then shuts down. Rejects if the sidecar rejects the agent or its jobs. */
  async serve(finishMs?: number): Promise<void> {
    this.#finishMs = finishMs;
    try {
      await this.#announceUntilStopped();
    } finally {
      this.stop();
      await this.#shutDown(finishMs);
      this.#announcement = undefined;
      this.#updateWatchdog();
    }
  }

  /** Lets a leader campaign until `stop`. */
  addLeader(leader: Leader): void {
    this.#leaders.add(leader);
    void this.#inCallersContext(() => leader.serve(this.#stopping.signal)).finally(() => this.wake());
  }

  /** Takes no further runs, stops the leaders, and lets the handlers finish. */
  stop(): void {
    this.#stopping.abort();
    this.wake();
  }

  /** Lets other replicas continue the runs that do not finish in time. Call `stop` too. */
  handOver(): void {
    this.#handOverTimer.start(waitBeforeHandOver(this.#finishMs), this.#finishMs ?? USUAL_KILL_MS);
  }

  #startHandOvers(): void {
    if (this.#runs.size) this.log.info(`handing over ${this.#runs.size} runs at their next calls, where possible`);
    for (const attempt of this.#runs) attempt.handOver();
  }

  /** Stops, and aborts the handlers, which must end within `cleanUpMs`. */
  abortAll(cleanUpMs = CLEAN_UP_MS): void {
    if (!this.#isAborted) this.#cleanUpMs = cleanUpMs;
    this.#isAborted = true;
    for (const attempt of this.#runs) attempt.abort("stopped");
    this.stop();
  }

  /** Rechecks everything that is waited for, such as whether a job was added. */
  wake(): void {
    this.#slots.update();
    for (const check of this.#waiters) check();
  }

  async #announceUntilStopped(): Promise<void> {
    const { signal } = this.#stopping;
    let warnedAt = Number.NEGATIVE_INFINITY;
    this.log.info("connecting to a sidecar");
    while (!signal.aborted) {
      try {
        await this.#announce(await this.connection.session({ signal }));
      } catch (error) {
        if (signal.aborted || error instanceof AgentClosed) return;
        // A lost session is replaced, unless the client's own thread has failed.
        const lost = error instanceof SessionLost && error.reason !== "CLIENT_FAILED";
        const isTransient = lost || error instanceof Unavailable || error instanceof Indefinite;
        if (!isTransient) throw error;
        if (performance.now() - warnedAt >= WARN_AGAIN_MS) {
          warnedAt = performance.now();
          this.log.warn(`cannot ${this.jobs.size ? "serve jobs" : "campaign"} yet, retrying: ${error.message}`);
        }
        await sleep(RETRY_MS, undefined, { signal }).catch(() => {});
      }
    }
  }

  /** Keeps the cluster's list of jobs and free slots current, until the session ends or the worker stops. */
  async #announce(session: Session): Promise<void> {
    const { signal } = this.#stopping;
    if (session !== this.#session) this.#follow(session);
    // Report the effects of a lost session before taking runs. Their next attempts would otherwise find them in doubt.
    if (this.connection.lateOutcomes) await this.#unlessStopped(this.connection.lateOutcomes.ended());
    const isOver = (): boolean => signal.aborted || session.signal.aborted;
    // An agent that has only leaders announces nothing until it gets a job.
    if (!this.jobs.size) await this.#until(() => isOver() || this.jobs.size > 0);

    let deployed = new Set<Job>();
    while (!isOver()) {
      const jobs = [...this.jobs];
      const added = [];
      for (const [name, job] of jobs) {
        if (job.definition && !deployed.has(job)) added.push({ name, options: job.definition });
      }
      if (added.length) await this.#unlessStopped(deployJobs(this.connection, session, added, this.log));
      if (isOver()) return;

      const names = jobs.map(([name]) => name);
      const slots = this.#slots.count();
      const followsPaths = this.#followsPaths;
      await session.call("serveJobs", this.#prepareAnnouncement(names, slots), { signal });
      this.log.info(`serving ${names.map((name) => JSON.stringify(name)).join(", ")}: ${slots} at once`);
      for (const [name, job] of jobs) if (!job.definition) this.#warnIfUnknown(session, name);

      deployed = new Set(jobs.map(([, job]) => job));
      const hasNewJob = (): boolean => [...this.jobs.values()].some((job) => !deployed.has(job));
      await this.#until(
        () => isOver() || hasNewJob() || this.#slots.count() !== slots || this.#followsPaths !== followsPaths,
      );
    }
  }

  /** Returns the request, and leaves it with the watchdog, which repeats it after a blocked loop. */
  #prepareAnnouncement(jobs: string[], slots: number): OperationRequest<"serveJobs"> {
    this.#announcement = { jobs, slots, plainKeys: true, followsPaths: this.#followsPaths };
    this.#updateWatchdog();
    return this.#announcement;
  }

  #updateWatchdog(): void {
    const announcement = this.#announcement;
    this.connection.watch?.(this, announcement && { kind: "jobs", announcement, stuck: this.#slots.listStuckJobs() });
  }

  /** Warns once if the cluster has no such job. With a misspelled name, a handler would silently never run. */
  #warnIfUnknown(session: Session, name: string): void {
    if (name.endsWith("*") || this.#checkedJobNames.has(name)) return;
    this.#checkedJobNames.add(name);
    session.call("getJob", { name }).catch((error) => {
      if (!(error instanceof NotFound)) return;
      const remedy = "Check the name, or define the job by passing owner and runbookUrl to agent.job";
      this.log.warn(`tenant ${this.connection.tenant} has no job ${JSON.stringify(name)} yet. ${remedy}`);
    });
  }

  /** Subscribes to a new session's events, and marks its runs as lost when it ends. */
  #follow(session: Session): void {
    this.#session = session;
    this.#byId.clear();
    this.#startedIds.clear();
    const unsubscribe = session.subscribe((event) => this.#inCallersContext(() => this.#onEvent(session, event)));
    session.signal.addEventListener("abort", () => {
      unsubscribe();
      for (const attempt of this.#runs) if (attempt.session === session) attempt.lose();
      this.wake();
    });
  }

  #onEvent(session: Session, event: SessionEvent): void {
    if (event.case === "switches") {
      this.#onSwitches(event.value);
    } else if (event.case === "attached") {
      if (event.value.switches) this.#onSwitches(event.value.switches);
      const listed = new Set(event.value.runs.map((run) => run.runId));
      for (const [id, attempt] of this.#byId) if (!listed.has(id)) attempt.lose("lost");
      for (const run of event.value.runs) this.#onRun(session, run);
    } else if (event.case === "runAssigned" && event.value.run) {
      this.#onRun(session, event.value.run);
    } else if (event.case === "runInterrupted") {
      const { runId, cause, reason, graceMs, deadlineMs } = event.value;
      this.#byId.get(runId)?.interrupt(cause, reason, graceMs, deadlineMs);
    } else if (event.case === "draining") {
      this.#handOverTimer.noteDrain(Number(event.value.stopsInMs));
    } else if (event.case === "runLost") {
      this.#byId.get(event.value.runId)?.lose(event.value.cause || "lost");
    }
    this.wake();
  }

  #onSwitches(message: SwitchesChanged): void {
    this.#followsPaths = supports(message, "paths");
    // The cluster cannot interrupt a lost run, whose effect may still be running.
    const lost = [...this.#runs].filter((each) => each.lost);
    for (const attempt of lost) {
      const isKilled = message.switches.some((each) => kills(each) && appliesTo(each, attempt.message.job));
      if (isKilled) attempt.abort("killed");
    }
  }

  /** Starts a run unless it has started before, and applies an interrupt that its message carries. */
  #onRun(session: Session, message: RunMessage): void {
    const { runId, job } = message;
    // An entry without a job is a summary. The full run follows in a push.
    const isNew = job && !this.#startedIds.has(runId) && !this.#byId.has(runId);
    if (isNew && !session.signal.aborted) {
      this.#rememberStarted(runId);
      this.#start(new Attempt(this.connection, session, message, this.log, this.wiring.providers, this.#durations));
    }
    if (message.interrupted) {
      const { interruptCause, interruptReason, remainingMs, deadlineMs } = message;
      this.#byId.get(runId)?.interrupt(interruptCause, interruptReason, remainingMs, deadlineMs);
    }
  }

  #rememberStarted(runId: string): void {
    this.#startedIds.add(runId);
    if (this.#startedIds.size <= STARTED_REMEMBERED_MAX) return;
    const [oldest = ""] = this.#startedIds;
    this.#startedIds.delete(oldest);
  }

  #start(attempt: Attempt): void {
    const { runId, job } = attempt.message;
    this.#runs.add(attempt);
    this.#byId.set(runId, attempt);
    // A run that arrives during the shutdown is handed over before its handler starts.
    if (this.#handOverTimer.isStarted) attempt.handOver();
    // `execute` returns an aborted run to the cluster without calling its handler.
    if (this.#isAborted || this.#isOverdue || this.replaced) attempt.abort("stopped");
    for (const signal of [attempt.signal, attempt.cancellation]) signal.addEventListener("abort", () => this.wake());
    const reported = this.#slots.admits(attempt)
      ? execute(attempt, this.#findHandler(job), this.wiring)
      : decline(attempt, "earlier attempts have ignored their stop on this replica", this.wiring);
    void reported
      .catch((error) => this.log.error(`${attempt.label} could not be reported: ${withStack(error)}`))
      .finally(() => {
        attempt.end();
        this.#runs.delete(attempt);
        // A run of a later session may have the same id.
        if (this.#byId.get(runId) === attempt) this.#byId.delete(runId);
        this.wake();
        if (attempt.lost) this.#updateWatchdog();
      });
  }

  /** Returns the handler with the job's own name, or else the one with the longest matching pattern. */
  #findHandler(job: string): Job | undefined {
    const exact = this.jobs.get(job);
    if (exact) return exact;
    const patterns = [...this.jobs.keys()].filter((name) => name.endsWith("*") && job.startsWith(name.slice(0, -1)));
    const [longest] = patterns.sort((a, b) => b.length - a.length);
    return longest ? this.jobs.get(longest) : undefined;
  }

  /**
   * Shuts down in stages: lets the runs finish, aborts the rest, and waits for their reports and late outcomes. Without
   * an explicit time, open effects may finish past the deadline.
   */
  async #shutDown(explicitMs: number | undefined): Promise<void> {
    const finishMs = explicitMs ?? FINISH_MS;
    const deadline = performance.now() + finishMs;
    const isIdle = (): boolean => !this.#runs.size && !this.working;
    if (this.#runs.size && !this.#isAborted) {
      this.log.info(
        `stopping: active runs (${this.#runs.size}) have ${finishMs / 1000} s to finish or to be handed over; a second signal aborts them`,
      );
    }

    // Runs can still arrive until the withdrawal is answered, so being idle counts only after that.
    let withdrawn = false;
    void this.#withdraw().then(() => {
      withdrawn = true;
      this.wake();
    });
    await this.#until(() => this.#isAborted || (withdrawn && isIdle()), finishMs);

    this.#isOverdue = true;
    if (explicitMs === undefined && !this.#isAborted) await this.#stopAfterEffects();
    for (const attempt of this.#runs) attempt.abort("stopped");
    await this.#until(() => !this.working, this.#cleanUpMs);
    for (const attempt of this.#runs) attempt.warnIfStuck();

    // Wait for the reports, until only the runs with stuck handlers are left.
    await this.#until(() => withdrawn && [...this.#runs].every((attempt) => attempt.working), FLUSH_MS);

    // The outcomes of effects from lost sessions always get a moment, and then the rest of the time unless aborted.
    const late = this.connection.lateOutcomes?.ended();
    if (!late) return;
    await this.#untilSettled(late, () => false, FLUSH_MS);
    await this.#untilSettled(late, () => this.#isAborted, Math.max(deadline - performance.now(), 0));
  }

  /**
   * Announces 0 slots.
   * After a failure it keeps trying in the background, because hand-overs need that announcement.
   */
  async #withdraw(): Promise<void> {
    const session = this.#session;
    if (!session || !this.jobs.size) return;
    const request = this.#prepareAnnouncement([...this.jobs.keys()], 0);
    const send = () => session.call("serveJobs", request, { timeoutMs: FLUSH_MS });
    const retryInBackground = (): void => {
      persist(session, send, () => this.working).catch(() => {});
    };
    await send().catch(retryInBackground);
  }

  /** Aborts each run once its open effects have ended, and waits for that. */
  async #stopAfterEffects(): Promise<void> {
    for (const attempt of this.#runs) attempt.stopAfterEffects();
    const isOver = (attempt: Attempt) => attempt.cancellation.aborted || !attempt.working;
    await this.#until(() => this.#isAborted || [...this.#runs].every(isOver));
  }

  async #unlessStopped(work: Promise<unknown>): Promise<void> {
    await this.#untilSettled(work, () => this.#stopping.signal.aborted);
  }

  /** Waits for `work` and passes its error on. Returns without an error at the timeout, or once `givesUp`. */
  async #untilSettled(work: Promise<unknown>, givesUp: () => boolean, timeoutMs?: number): Promise<void> {
    let settled = false;
    void Promise.allSettled([work]).then(() => {
      settled = true;
      this.wake();
    });
    await this.#until(() => settled || givesUp(), timeoutMs);
    if (settled) await work;
  }

  /** Resolves at the timeout, or once `condition` holds, which each `wake` checks. */
  #until(condition: () => boolean, timeoutMs = Number.POSITIVE_INFINITY): Promise<void> {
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

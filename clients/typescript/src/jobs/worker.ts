/**
 * Announces the served jobs in each session, starts the assigned runs, and ends them when its replica stops.
 *
 * A run starts only once, even if it arrives both in a push and in the list of a new stream. A run that is missing
 * from that list is lost (requirement 14).
 */

import { EffectDurations } from "../base/effect-durations.js";
import { NotFound } from "../base/errors.js";
import type { Run as RunMessage } from "../base/generated/tenure/v1/job_pb.js";
import type { SwitchesChanged } from "../base/generated/tenure/v1/session_pb.js";
import { withStack } from "../base/stacks.js";
import { persist } from "../session/connection/requests.js";
import type { OperationRequest, Session, SessionEvent } from "../session/connection/types.js";
import { FLUSH_MS, type Replica, type RunTaker, TIMER_MAX_MS } from "../session/replica.js";
import { appliesTo, kills } from "../session/switches.js";
import { Attempt, CANCELLED } from "./attempt.js";
import { deployJobs } from "./definitions/definitions.js";
import type { JobOptions } from "./definitions/options.js";
import type { Extensions } from "./execution.js";
import { decline, execute, type Served } from "./execution.js";
import { HandOverTimer, USUAL_KILL_MS, waitBeforeHandOver } from "./hand-over-timer.js";
import { Slots } from "./slots.js";

const STARTED_REMEMBERED_MAX = 4_096;

export interface Job extends Served {
  /** Unset if the job is defined elsewhere. */
  readonly definition?: JobOptions | undefined;
}

export class Worker implements RunTaker {
  /** Also has the lost runs of earlier sessions, whose ids a recreated cluster gives out again. */
  readonly runs = new Set<Attempt>();
  /** These two hold run ids of the current session. */
  readonly #byId = new Map<string, Attempt>();
  readonly #startedIds = new Set<string>();
  /** The jobs without a definition whose names have been looked up. */
  readonly #checkedJobNames = new Set<string>();
  readonly #handOverTimer = new HandOverTimer(() => this.#startHandOvers());
  readonly #durations = new EffectDurations(() => this.#handOverTimer.timeLeftMs());
  #session: Session | undefined;
  readonly #slots: Slots;
  #announcement: OperationRequest<"serveJobs"> | undefined;

  constructor(
    private readonly replica: Replica,
    private readonly jobs: ReadonlyMap<string, Job>,
    slots: number,
    private readonly extensions: Extensions,
  ) {
    this.#slots = new Slots(slots, replica.connection.settings?.ttlMs ?? TIMER_MAX_MS, this.runs, () => {
      this.#updateWatchdog();
      this.#wake();
    });
    // A queued call that started during the shutdown would be cut off, and cost its whole reservation.
    replica.signal.addEventListener("abort", () => {
      for (const attempt of this.runs) attempt.waits.stop();
    });
  }

  handOver(finishMs: number | undefined): void {
    this.#handOverTimer.start(waitBeforeHandOver(finishMs), finishMs ?? USUAL_KILL_MS);
  }

  #startHandOvers(): void {
    if (this.runs.size)
      this.replica.log.info(`handing over ${this.runs.size} runs at their next calls, where possible`);
    for (const attempt of this.runs) attempt.handOver();
  }

  close(): void {
    this.#announcement = undefined;
    this.#updateWatchdog();
  }

  #wake(): void {
    this.#slots.update();
    this.replica.wake();
  }

  /** Keeps the cluster's list of jobs and free slots current, until the session ends or the worker stops. */
  async announce(session: Session): Promise<void> {
    const { signal, connection, log } = this.replica;
    if (session !== this.#session) this.#follow(session);
    // Report the effects of a lost session before taking runs. Their next attempts would otherwise find them in doubt.
    if (connection.lateOutcomes) await this.replica.unlessStopped(connection.lateOutcomes.ended());
    const isOver = (): boolean => signal.aborted || session.signal.aborted;

    let deployed = new Set<Job>();
    let loggedSlots: number | undefined;
    while (!isOver()) {
      const jobs = [...this.jobs];
      const added = [];
      for (const [name, job] of jobs) {
        if (job.definition && !deployed.has(job)) added.push({ name, options: job.definition });
      }
      if (added.length) await this.replica.unlessStopped(deployJobs(connection, session, added, log));
      if (isOver()) return;

      const names = jobs.map(([name]) => name);
      const slots = this.#slots.count();
      await session.call("serveJobs", this.#prepareAnnouncement(names, slots), { signal });
      const hasChanged = slots !== loggedSlots || jobs.some(([, job]) => !deployed.has(job));
      loggedSlots = slots;
      if (hasChanged) log.info(`serving ${names.map((name) => JSON.stringify(name)).join(", ")}: ${slots} at once`);
      for (const [name, job] of jobs) if (!job.definition) this.#warnIfUnknown(session, name);

      deployed = new Set(jobs.map(([, job]) => job));
      const hasNewJob = (): boolean => [...this.jobs.values()].some((job) => !deployed.has(job));
      await this.replica.until(() => isOver() || hasNewJob() || this.#slots.count() !== slots);
    }
  }

  /** Returns the request, and leaves it with the watchdog, which repeats it after a blocked loop. */
  #prepareAnnouncement(jobs: string[], slots: number): OperationRequest<"serveJobs"> {
    this.#announcement = { jobs, slots, plainKeys: true, followsPaths: true };
    this.#updateWatchdog();
    return this.#announcement;
  }

  #updateWatchdog(): void {
    const announcement = this.#announcement;
    this.replica.connection.watch?.(
      "",
      announcement && { kind: "jobs", announcement, stuck: this.#slots.listStuckJobs() },
    );
  }

  /** Warns once if the cluster has no such job. With a misspelled name, a handler would silently never run. */
  #warnIfUnknown(session: Session, name: string): void {
    if (name.endsWith("*") || this.#checkedJobNames.has(name)) return;
    this.#checkedJobNames.add(name);
    session.call("getJob", { name }).catch((error) => {
      if (!(error instanceof NotFound)) return;
      const remedy = "Check the name, or define the job by passing owner and runbookUrl to agent.job";
      this.replica.log.warn(
        `tenant ${this.replica.connection.tenant} has no job ${JSON.stringify(name)} yet. ${remedy}`,
      );
    });
  }

  /** Subscribes to a new session's events, and marks its runs as lost when it ends. */
  #follow(session: Session): void {
    this.#session = session;
    this.#byId.clear();
    this.#startedIds.clear();
    for (const endsAt of this.replica.missedDrains.splice(0)) {
      if (endsAt > performance.now()) this.#handOverTimer.noteDrain(endsAt - performance.now());
    }
    const unsubscribe = session.subscribe((event) =>
      this.replica.inCallersContext(() => this.#onEvent(session, event)),
    );
    session.signal.addEventListener("abort", () => {
      unsubscribe();
      for (const attempt of this.runs) if (attempt.session === session) attempt.lose();
      this.#wake();
    });
  }

  #onEvent(session: Session, event: SessionEvent): void {
    if (event.case === "switches") {
      this.#onSwitches(event.value);
    } else if (event.case === "attached") {
      const listed = new Set(event.value.runs.map((run) => run.runId));
      for (const [id, attempt] of this.#byId) if (!listed.has(id)) attempt.lose("lost");
      for (const run of event.value.runs) this.#onRun(session, run);
      if (event.value.switches) this.#onSwitches(event.value.switches);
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
    this.#wake();
  }

  #onSwitches(message: SwitchesChanged): void {
    // The cluster cannot interrupt a lost or cancelled run, whose effect may still be running.
    const finishing = [...this.runs].filter((each) => each.lost || each.cause === CANCELLED);
    for (const attempt of finishing) {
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
      const { connection, log } = this.replica;
      this.#start(new Attempt(connection, session, message, log, this.extensions.providers, this.#durations));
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
    this.runs.add(attempt);
    this.#byId.set(runId, attempt);
    if (this.replica.signal.aborted) attempt.waits.stop();
    // A run that arrives during the shutdown is handed over before its handler starts.
    if (this.#handOverTimer.isStarted) attempt.handOver();
    // `execute` returns an aborted run to the cluster without calling its handler.
    if (this.replica.returnsRuns) attempt.abort("stopped");
    for (const signal of [attempt.signal, attempt.cancellation]) signal.addEventListener("abort", () => this.#wake());
    const reported = this.#slots.admits(attempt)
      ? execute(attempt, findHandler(this.jobs, job), this.extensions)
      : decline(attempt, "earlier attempts have ignored their stop on this replica");
    void reported
      .catch((error) => this.replica.log.error(`${attempt.label} could not be reported: ${withStack(error)}`))
      .finally(() => {
        attempt.end();
        this.runs.delete(attempt);
        // A run of a later session may have the same id.
        if (this.#byId.get(runId) === attempt) this.#byId.delete(runId);
        this.#wake();
        if (attempt.lost) this.#updateWatchdog();
      });
  }

  /**
   * Announces 0 slots.
   * After a failure it keeps trying in the background, because hand-overs need that announcement.
   */
  async withdraw(): Promise<void> {
    const session = this.#session;
    if (!session) return;
    const request = this.#prepareAnnouncement([...this.jobs.keys()], 0);
    const send = () => session.call("serveJobs", request, { timeoutMs: FLUSH_MS });
    const retryInBackground = (): void => {
      persist(session, send, () => this.replica.working).catch(() => {});
    };
    await send().catch(retryInBackground);
  }
}

/** Returns the handler with the job's own name, or else the one with the longest matching pattern. */
export function findHandler<T>(jobs: ReadonlyMap<string, T>, job: string): T | undefined {
  const exact = jobs.get(job);
  if (exact) return exact;
  const patterns = [...jobs.keys()].filter((name) => name.endsWith("*") && job.startsWith(name.slice(0, -1)));
  const [longest] = patterns.sort((a, b) => b.length - a.length);
  return longest ? jobs.get(longest) : undefined;
}

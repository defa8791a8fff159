/**
 * Decides whether a run's wait for a limit, a budget or its own steps may outlast its usual length.
 *
 * Fifty 90-second calls behind a rate limit queue for minutes, so a default wait is extended while the run makes
 * progress. A wait is *queued* for a limit or a budget, and *paused* for an approval or for the replays of other calls.
 */

import { setMaxListeners } from "node:events";
import { now } from "../base/clock.js";
import { RunEnded } from "../base/errors.js";
import { CallKind } from "../base/generated/tenure/v1/job_pb.js";
import type { Connection } from "../session/connection/types.js";
import type { Claim } from "./claims.js";
import type { CallLog, Entry } from "./reporting/call-log.js";

/** The longest that a healthy call takes: ten minutes, and a moment to store its result. */
const SLOW_CALL_MS = 605_000;
/** The test helper shortens that together with the quiet period. */
const SLOW_CALL_QUIET_PERIODS = 40;

interface WaitingRun {
  readonly connection: Connection;
  readonly callLog: CallLog;
  readonly label: string;
  readonly valid: boolean;
  readonly seenStops: { noteError(): void };
  readonly durable: { reject(error: unknown): void } | undefined;
  untilDeadlineMs(): number;
}

/** The bounds of one wait's extension. */
export interface Patience {
  /** Returns the most that the wait can still take. It leaves the run half of its time, to avoid a timeout. */
  leftMs(): number;
  /** Returns whether the wait may go on. If no call has started for ten minutes, the running ones have hung. */
  lasts(): boolean;
}

export class Waits {
  /** The open reservations. */
  readonly claims = new Set<Claim>();
  /** When a limit has last admitted one of the run's calls. */
  admittedAt = Number.NEGATIVE_INFINITY;
  /** True while a failed handler waits only for its model requests. */
  isClosing = false;
  /** Keeps the run from succeeding without the calls whose waits a shutdown has ended. */
  cutShort: RunEnded | undefined;
  /** The HTTP requests of each step. */
  readonly requestsOf = new WeakMap<Entry, readonly unknown[]>();
  readonly #stop = new AbortController();
  /** Aborts when no wait may be extended any more. */
  readonly stopped: AbortSignal = this.#stop.signal;
  /** The number of waits inside each call and reservation. */
  readonly #queued = new Map<Entry | Claim, number>();
  readonly #paused = new Map<Entry | Claim, number>();
  /** The steps and effects that have made a call, which a deferral would repeat. */
  readonly #paid = new WeakSet<Entry>();
  #progressAt = Number.NEGATIVE_INFINITY;

  constructor(
    private readonly run: WaitingRun,
    private readonly storage: { getStore(): { claim?: Claim } | undefined },
  ) {
    setMaxListeners(0, this.stopped);
  }

  /** Call this when a wait starts. */
  startPatience(): Patience {
    const { run } = this;
    const { quietMs } = run.connection;
    const slowCallMs = quietMs === undefined ? SLOW_CALL_MS : quietMs * SLOW_CALL_QUIET_PERIODS;
    const startedAt = now();
    const keptMs = run.untilDeadlineMs() / 2;
    const leftMs = () => run.untilDeadlineMs() - keptMs;
    const hasHung = () => now() - Math.max(startedAt, this.#progressAt) >= slowCallMs;
    return { leftMs, lasts: () => !this.stopped.aborted && leftMs() > 0 && !hasHung() };
  }

  /** Ends every extension at once. The waits keep their usual lengths. */
  stop(): void {
    this.#stop.abort();
  }

  /** Call this in the context of a default wait that gives up although waiting could help. */
  noteGivingUp(): void {
    if (!this.stopped.aborted || !this.run.valid) return;
    this.cutShort ??= new RunEnded(`${this.run.label} has stopped queueing`, { reason: "RUN_INTERRUPTED" });
    this.run.durable?.reject(this.cutShort);
  }

  /** Notes that a call has started, or has got its reservation. */
  noteProgress(): void {
    this.#progressAt = now();
  }

  /** Notes that a limit has admitted the calling code. */
  noteAdmission(): void {
    this.admittedAt = now();
    this.noteProgress();
    this.notePaid(this.run.callLog.current);
  }

  notePaid(entry: Entry): void {
    if (entry.storingCall) this.#paid.add(entry.storingCall);
  }

  /** Encloses the calling code's wait for a limit or a budget, and reports it under `name`. */
  queued<T>(name: string, wait: () => Promise<T>): Promise<T> {
    return this.run.callLog.waiting(name, this.#countIn(this.#queued, wait));
  }

  /** Encloses the calling code's wait for the run's other calls. */
  paused<T>(wait: () => Promise<T>): Promise<T> {
    return this.#countIn(this.#paused, wait);
  }

  get hasQueued(): boolean {
    return this.#queued.size > 0;
  }

  /** True while a model answers a metered request. Leaving that would cost its whole reservation. */
  get hasSentRequest(): boolean {
    return this.#hasClaim((each) => each.state === "sent");
  }

  /**
   * True if only other calls of the paused steps' functions are left, and none has sent anything. They probably wait
   * for a semaphore that the paused ones hold, which JavaScript does not show.
   */
  get isDeadlocked(): boolean {
    if (this.hasQueued || this.#hasClaim(() => true)) return false;
    const calls = [...this.run.callLog.running].filter((each) => each.shown.kind !== CallKind.WAIT);
    const names = new Set(calls.filter((each) => this.#paused.has(each)).map((each) => each.shown.name));
    const isUnstartedTwin = (each: Entry) =>
      names.has(each.shown.name) && this.requestsOf.get(each)?.length === 0 && !this.#paid.has(each);
    return calls.every((each) => this.#paused.has(each) || isUnstartedTwin(each));
  }

  /** True if the run does more than wait, or if a deferral would repeat a call. */
  get hasCallInFlight(): boolean {
    for (const entry of this.run.callLog.running) {
      if (entry.shown.kind === CallKind.WAIT || this.#paused.has(entry)) continue;
      if (!this.#queued.has(entry) || this.#paid.has(entry)) return true;
    }
    return this.#hasClaim((each) => each.state !== "unsent" && !this.#queued.has(each));
  }

  /**
   * Returns whether one of the run's reservations will end while `claim` waits. Nested waits could wait for each
   * other, so they count on no reservation with a wait inside it.
   */
  mayFreeBudgetFor(claim: Claim): boolean {
    const isNested = claim.enclosing.length > 0;
    return this.#hasClaim((each) => !(isNested && this.#queued.has(each)));
  }

  /** Keeps a failed handler's other tasks from starting new work while its model requests finish. */
  throwIfClosing(): void {
    if (!this.isClosing || this.run.callLog.current.storingCall) return;
    throw new RunEnded(`${this.run.label} must stop: its handler has failed`, { reason: "RUN_INTERRUPTED" });
  }

  #hasClaim(isWanted: (claim: Claim) => boolean): boolean {
    for (const each of this.claims) if (isWanted(each) && !this.#paused.has(each) && !each.isUnread) return true;
    return false;
  }

  async #countIn<T>(counts: Map<Entry | Claim, number>, wait: () => Promise<T>): Promise<T> {
    const enclosing: (Entry | Claim)[] = this.storage.getStore()?.claim?.openBlocks ?? [];
    for (let entry: Entry | undefined = this.run.callLog.current; entry; entry = entry.parent) enclosing.push(entry);
    addToCounts(counts, enclosing, 1);
    try {
      return await wait();
    } catch (error) {
      if (!this.run.valid) this.run.seenStops.noteError(); // The stop may have cut the wait short.
      throw error;
    } finally {
      addToCounts(counts, enclosing, -1);
    }
  }
}

/** Adds `change` to the count of each key. A count of 0 is removed, so `has` means "any". */
export function addToCounts<K>(counts: Map<K, number>, keys: readonly K[], change: number): void {
  for (const key of keys) {
    const total = (counts.get(key) ?? 0) + change;
    if (total) counts.set(key, total);
    else counts.delete(key);
  }
}

/**
 * Hands outcomes to the handler, one in each iteration of the event loop, and recorded ones in their recorded order.
 * Otherwise another task would win a race or a semaphore, and the handler would do something else with the same results.
 *
 * An outcome waits for the recorded events before it, and a new outcome for all of them. The start of a call after a
 * plain `await` is such an event, so a timeout that has won a race wins it again. The code or the work list may have
 * changed, so a recorded call may never come. Only one that followed a plain `await` gets a whole quiet period.
 *
 * A *position* sorts outcomes: by rank, then newest attempt first, then by that attempt's events. The *quiet period*
 * (path.ts) is how long nothing may move before a call is given up. An entry with `late_ms` followed a plain `await`.
 */

import { setTimeout as delay, setImmediate as yieldToEventLoop } from "node:timers/promises";
import type { RunContext } from "../jobs/context.js";
import { type Entry, isNewWork } from "./journal/entries.js";
import type { Journal } from "./journal/journal.js";
import { type Path, TOGETHER_MS } from "./path.js";

const POLL_MS = 5;

export enum Rank {
  JOURNAL,
  /** A result without an entry, which goes by the time of its commit. */
  STORED,
  /** A call that takes an entry only if no other task comes for it. */
  GUESS,
  NEW,
}

export type Position = readonly [rank: Rank, major?: number, minor?: number];

interface Waiter {
  position: Position;
  release: () => void;
  /** The entry that a guess is almost certain to take. */
  wants: Entry | undefined;
}

interface Expected {
  entry: Entry;
  position: Position;
  isStart: boolean;
}

export function positionOf(entry: Entry, event: "started" | "ended" = "ended"): Position {
  return [Rank.JOURNAL, -entry.token, entry[event]];
}

export class Order {
  readonly #queue: Waiter[] = [];
  /** In reverse order, so that `pop` takes the next event. */
  readonly #expected: Expected[] = [];
  /** The entries that have ended, or will not come. */
  readonly #forgotten = new Set<Entry>();
  /** The first recorded outcome that is now new work. The calls after it may be waiting for that work. */
  #firstRetry: Position = [Rank.NEW];
  readonly #reads = new Set<Promise<unknown>>();
  #isServing = false;
  /** Counts polls instead of reading a clock, so that a frozen process does not use up its quiet period. */
  #quietMs = 0;
  #hasMissed = false;
  #wake = (): void => {};

  constructor(
    private readonly context: RunContext,
    private readonly path: Path,
    private readonly journal: Journal,
  ) {}

  /** Sets the recorded events that later outcomes wait for: the ends of calls, and starts after a plain `await`. */
  expect(entries: Entry[]): void {
    for (const entry of entries) {
      if (entry.late_ms) this.#expected.push({ entry, position: positionOf(entry, "started"), isStart: true });
      if (!isNewWork(entry)) this.#expected.push({ entry, position: positionOf(entry), isStart: false });
    }
    this.#expected.sort((a, b) => compare(b.position, a.position));
    const hadEnded = (entry: Entry) => entry.ended > entry.started;
    const retried = entries.find((each) => isNewWork(each) && hadEnded(each));
    if (retried) this.#firstRetry = positionOf(retried);
  }

  /** Stops expecting the events of an entry. */
  forget(entry: Entry): void {
    this.#forgotten.add(entry);
  }

  /** Notes that a recorded call has started, and stops expecting the earlier calls that its task has skipped. */
  noteClaimed(entry: Entry): void {
    for (const earlier of this.#listMissing(this.journal.entries.get(entry.task))) this.forget(earlier);
    this.#quietMs = 0;
    this.#wake();
  }

  /** Delays the queued outcomes during the read of a stored result, which may have to go ahead of them. */
  pauseDuring<T>(read: Promise<T>): Promise<T> {
    this.#reads.add(read);
    return read.finally(() => {
      this.#reads.delete(read);
      this.#wake();
    });
  }

  /** Waits for the reads that were passed to `pauseDuring`, and for any that follow them at once. */
  async waitForReads(): Promise<void> {
    await yieldToEventLoop();
    while (this.#reads.size) {
      await Promise.allSettled(this.#reads);
      await yieldToEventLoop();
    }
  }

  /** Resolves when this position is next. */
  waitUntilNext(position: Position, wants?: Entry): Promise<void> {
    return new Promise((release) => {
      this.#queue.splice(this.#countAhead(position), 0, { position, release, wants });
      this.path.hasQueuedOutcomes = true;
      this.#wake();
      if (!this.#isServing) void this.#serve();
    });
  }

  /** Returns how many waiters have an earlier or equal position, by a binary search. */
  #countAhead(position: Position): number {
    let low = 0;
    let high = this.#queue.length;
    while (low < high) {
      const middle = Math.floor((low + high) / 2);
      const waiter = this.#queue[middle] as Waiter;
      if (compare(waiter.position, position) <= 0) low = middle + 1;
      else high = middle;
    }
    return low;
  }

  /** Releases the waiters, one in each iteration of the event loop, until the queue is empty. */
  async #serve(): Promise<void> {
    this.#isServing = true;
    while (this.#queue.length) {
      await yieldToEventLoop();
      const next = this.#choose();
      if (next) {
        this.#queue.splice(this.#queue.indexOf(next), 1);
        this.#quietMs = 0;
        next.release();
      } else {
        // Only a whole poll without a wake-up counts as quiet time.
        const woken = new Promise<number>((resolve) => (this.#wake = () => resolve(0)));
        const waitedMs = await Promise.race([woken, delay(POLL_MS, POLL_MS)]);
        this.#quietMs += waitedMs;
      }
    }
    this.#isServing = false;
    this.path.hasQueuedOutcomes = false;
  }

  /** Returns the waiter that is next, and gives up the calls that are overdue. */
  #choose(): Waiter | undefined {
    const first = this.#queue[0];
    // Once the run must stop, the order no longer matters.
    if (!first || !this.context.valid) return first;
    // A result that is being read may belong before `first`. Without a journal, new outcomes need no order.
    const [rank] = first.position;
    const mayFollowARead = rank !== Rank.NEW || this.journal.recorded.size > 0;
    if (this.#reads.size && mayFollowARead) return undefined;

    for (;;) {
      const entry = this.#findAwaitedBefore(first.position);
      if (!entry) return first;
      // The wait leaves the run at least as much time as it takes.
      const leftMs = this.context.untilDeadlineMs();
      const patienceMs = Math.min(this.#patienceMs(entry), entry.elapsed_ms + leftMs / 3, leftMs);
      if (this.#quietMs < patienceMs) return undefined;

      // The call is overdue. A similar call that waits for its entry may now take it.
      this.#hasMissed = true;
      const guess = this.#queue.find((each) => each.wants === entry);
      if (guess) return guess;
      // After a whole quiet period in vain, no other recorded call is waited for.
      if (patienceMs >= this.path.quietMs) this.#expected.length = 0;
      this.forget(entry);
      this.#expected.pop();
    }
  }

  /** Returns the entry of the first event that is still expected before `position`. Drops the events that have come. */
  #findAwaitedBefore(position: Position): Entry | undefined {
    for (;;) {
      const next = this.#expected.at(-1);
      if (!next || compare(next.position, position) >= 0) return undefined;
      const hasStarted = next.isStart && !this.journal.isUnclaimed(next.entry);
      if (!hasStarted && !this.#forgotten.has(next.entry)) return next.entry;
      this.#expected.pop();
    }
  }

  /** Returns how long the later outcomes wait for a recorded call while nothing moves. */
  #patienceMs(entry: Entry): number {
    const firstMissing = this.#listMissing(entry).at(-1);
    if (firstMissing) return this.#patienceForStartMs(firstMissing);
    // The call has started, and runs again because its result is lost.
    return this.path.isWorking() ? this.path.quietMs : 0;
  }

  /** Returns how long to wait for the handler to start a recorded call. */
  #patienceForStartMs(entry: Entry): number {
    const prerequisite = this.journal.entries.get(entry.task);
    const isPrerequisiteGivenUp = prerequisite && this.journal.isUnclaimed(prerequisite);
    if (isPrerequisiteGivenUp) return 0;

    const longMs = this.path.quietMs;
    const shortMs = Math.min(TOGETHER_MS, longMs / 2);
    const followedPlainAwait = entry.late_ms > 0;
    // The call may need the outcome of the retry, which this wait delays.
    if (this.#followsRetry(entry)) return followedPlainAwait ? entry.late_ms + shortMs : 0;
    // A timeout may also cover earlier calls, which have now returned at once.
    if (followedPlainAwait) return Math.max(entry.late_ms, entry.elapsed_ms) + longMs;
    // The handler has already skipped a call, so its code or its work list has changed.
    if (this.#hasMissed) return 0;
    // An `await` that a cache had answered at once can take a moment in a new process.
    return shortMs;
  }

  #followsRetry(entry: Entry): boolean {
    return compare(positionOf(entry, "started"), this.#firstRetry) > 0;
  }

  /** Returns the entry and the earlier calls of its task, latest first, up to one that has started or was given up. */
  #listMissing(entry: Entry | undefined): Entry[] {
    const missing = new Set<Entry>();
    for (let each = entry; each && !missing.has(each); each = this.journal.entries.get(each.task)) {
      if (!this.journal.isUnclaimed(each) || this.#forgotten.has(each)) break;
      missing.add(each);
    }
    return [...missing];
  }
}

function compare(one: Position, other: Position): number {
  const [rank, major = 0, minor = 0] = one;
  const [otherRank, otherMajor = 0, otherMinor = 0] = other;
  return rank - otherRank || major - otherMajor || minor - otherMinor;
}

/**
 * Counts the slots that a worker announces. The cluster counts its own runs against them, but not the lost ones.
 *
 * A lost run keeps its slot while its handler cleans up. A TTL later the handler is *stuck*, and a spare slot replaces
 * its own. Each stuck handler holds memory, so the spare slots are limited, and one occurrence can take only two.
 */

import { now } from "../base/clock.js";
import type { Attempt } from "./attempt.js";

/** A worker has as many spare slots as slots, and at least this many. */
const SPARE_SLOTS_MIN = 16;
/** One retry may start beside a stuck attempt, because a request that hangs often succeeds the next time. */
const STUCK_ATTEMPTS_MAX = 2;

export class Slots {
  /** The lost runs whose handlers were asked to stop, oldest first. */
  readonly #stopping = new Map<Attempt, { since: number; isStuck: boolean; timer: NodeJS.Timeout }>();

  constructor(
    private readonly total: number,
    private readonly ttlMs: number,
    private readonly runs: ReadonlySet<Attempt>,
    private readonly onStuck: () => void,
  ) {}

  /** Starts the clock of each newly lost run, and forgets those that have ended. */
  update(): void {
    for (const [attempt, { timer }] of this.#stopping) {
      if (this.runs.has(attempt)) continue;
      clearTimeout(timer);
      this.#stopping.delete(attempt);
    }
    for (const attempt of this.runs) {
      if (!attempt.lost || !attempt.cancellation.aborted || this.#stopping.has(attempt)) continue;
      const giveUp = (): void => {
        entry.isStuck = true;
        const hasSpare = this.#stuckCount <= this.#spareCount;
        const result = hasSpare ? "a spare slot replaces its own" : "no spare slot is left. Restart this agent";
        attempt.log.warn(`the handler of ${attempt.label} is stuck, and ${result}`);
        this.onStuck();
      };
      const entry = { since: now(), isStuck: false, timer: setTimeout(giveUp, this.ttlMs).unref() };
      this.#stopping.set(attempt, entry);
    }
  }

  count(): number {
    const lost = [...this.runs].filter((each) => each.lost);
    return Math.max(this.total - lost.length + Math.min(this.#stuckCount, this.#spareCount), 0);
  }

  /** Returns false if the run's occurrence already occupies as many slots as it may. */
  admits(attempt: Attempt): boolean {
    const earlier = [...this.#stopping.keys()].filter(
      (each) => each.working && occurrenceOf(each) === occurrenceOf(attempt),
    );
    return earlier.length < STUCK_ATTEMPTS_MAX;
  }

  /** Returns each job with a stuck handler once, with the time of its oldest. */
  listStuckJobs(): { job: string; since: number }[] {
    const oldest = new Map<string, number>();
    for (const [{ message }, { since, isStuck }] of this.#stopping) {
      if (isStuck && !oldest.has(message.job)) oldest.set(message.job, since);
    }
    return [...oldest].map(([job, since]) => ({ job, since }));
  }

  get #stuckCount(): number {
    return [...this.#stopping.values()].filter((each) => each.isStuck).length;
  }

  get #spareCount(): number {
    return Math.max(this.total, SPARE_SLOTS_MIN);
  }
}

const occurrenceOf = ({ message }: Attempt): string => `${message.job}/${message.dueWallMs}/${message.sequence}`;

/**
 * Counts the slots that a worker announces. The cluster counts its own runs against them, but not the lost ones.
 *
 * A lost run keeps its slot while its handler cleans up. A handler that ignores its stop is *stuck*, and its slot is
 * replaced. Each one holds memory, so only a few occurrences get that. All attempts of an occurrence count as one.
 */

import { now } from "../base/clock.js";
import type { Attempt } from "./attempt.js";

const STUCK_MS = 5_000;
const REPLACED_OCCURRENCES_MAX = 16;

export class Slots {
  /** The lost runs whose handlers were asked to stop, oldest first. */
  readonly #stopping = new Map<Attempt, { since: number; isStuck: boolean; timer: NodeJS.Timeout }>();

  constructor(
    private readonly total: number,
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
        const isReplaced = this.#listReplaced().includes(attempt);
        const result = isReplaced ? "its slot is replaced" : "keeps its slot, because too many are. Restart this agent";
        attempt.log.warn(`the handler of ${attempt.label} is stuck, and ${result}`);
        this.onStuck();
      };
      const entry = { since: now(), isStuck: false, timer: setTimeout(giveUp, STUCK_MS).unref() };
      this.#stopping.set(attempt, entry);
    }
  }

  count(): number {
    const lost = [...this.runs].filter((each) => each.lost);
    return Math.max(this.total - lost.length + this.#listReplaced().length, 0);
  }

  /** Returns each job with a stuck handler once, with the time of its oldest. */
  listStuckJobs(): { job: string; since: number }[] {
    const oldest = new Map<string, number>();
    for (const [{ message }, { since, isStuck }] of this.#stopping) {
      if (isStuck && !oldest.has(message.job)) oldest.set(message.job, since);
    }
    return [...oldest].map(([job, since]) => ({ job, since }));
  }

  #listReplaced(): Attempt[] {
    const stuck = [...this.#stopping].filter(([, { isStuck }]) => isStuck).map(([attempt]) => attempt);
    const replaced = [...new Set(stuck.map(occurrenceOf))].slice(0, REPLACED_OCCURRENCES_MAX);
    return stuck.filter((each) => replaced.includes(occurrenceOf(each)));
  }
}

const occurrenceOf = ({ message }: Attempt): string => `${message.job}/${message.dueWallMs}/${message.sequence}`;

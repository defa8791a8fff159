/**
 * Decides when a stopping replica starts to hand its runs over. A hand-over throws into the handler, which runs its
 * `catch` and `finally` blocks, so runs first get time to finish.
 *
 * Hand-overs start `HAND_OVER_MS` before the end of an explicit `finishTimeout`, or else after `DEFAULT_WAIT_MS`. They
 * start no later than `HAND_OVER_MS` before the sidecar stops, but its drain alone hands nothing over. A drain counts
 * until its announced end, even after a reconnect, because the next sidecar may be stopping too.
 *
 * A run is handed over earlier if its next effect has lasted longer on this replica than `timeLeftMs`.
 */

const HAND_OVER_MS = 15_000;
const DEFAULT_WAIT_MS = 15_000;
export const USUAL_KILL_MS = 30_000;
const TIMER_MAX_MS = 2 ** 31 - 1;

export function waitBeforeHandOver(finishMs: number | undefined): number {
  return finishMs === undefined ? DEFAULT_WAIT_MS : Math.min(finishMs - HAND_OVER_MS, TIMER_MAX_MS);
}

export class HandOverTimer {
  #dueAt = Number.POSITIVE_INFINITY;
  #endsAt = Number.POSITIVE_INFINITY;
  #drainEndsAt = Number.NEGATIVE_INFINITY;
  #timer: NodeJS.Timeout | undefined;

  constructor(private readonly onDue: () => void) {}

  get isStarted(): boolean {
    return Number.isFinite(this.#dueAt);
  }

  /** Returns the time until this replica or its sidecar ends, or infinity if the replica is not stopping. */
  timeLeftMs(): number {
    const now = performance.now();
    return (this.isStarted && this.#drainEndsAt > now ? Math.min(this.#endsAt, this.#drainEndsAt) : this.#endsAt) - now;
  }

  /** Starts hand-overs in `latestMs` at the latest, on a replica that has `endsInMs` left. */
  start(latestMs: number, endsInMs = Number.POSITIVE_INFINITY): void {
    const now = performance.now();
    this.#endsAt = Math.min(this.#endsAt, now + endsInMs);
    const waitMs = this.#drainEndsAt > now ? Math.min(latestMs, this.#drainEndsAt - now - HAND_OVER_MS) : latestMs;
    if (now + waitMs >= this.#dueAt) return;
    clearTimeout(this.#timer);
    this.#dueAt = now + waitMs;
    if (waitMs > 0) this.#timer = setTimeout(this.onDue, waitMs).unref();
    else this.onDue();
  }

  noteDrain(stopsInMs: number): void {
    const now = performance.now();
    // After a reconnect, another sidecar may announce a later end. The earlier one still counts.
    this.#drainEndsAt = this.#drainEndsAt > now ? Math.min(this.#drainEndsAt, now + stopsInMs) : now + stopsInMs;
    if (this.isStarted) this.start(stopsInMs - HAND_OVER_MS);
  }
}

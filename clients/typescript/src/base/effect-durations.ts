/** Measures effects, so that a stopping replica starts none that is known to need more time than it has. */

const MARGIN_MS = 2_000;
/** Shorter effects are not remembered. Hand-overs start for all calls while these still have time. */
const LONG_MS = 10_000;
const NAMES_MAX = 1_000;

/** The longest call of each effect on one replica. `timeLeftMs` is infinite unless the replica is stopping. */
export class EffectDurations {
  readonly #running = new Set<{ name: string; startedAt: number }>();
  readonly #longest = new Map<string, number>();

  constructor(private readonly timeLeftMs: () => number) {}

  async measure<T>(name: string, work: () => Promise<T>): Promise<T> {
    const call = { name, startedAt: performance.now() };
    this.#running.add(call);
    try {
      return await work();
    } finally {
      this.#running.delete(call);
      const lastedMs = performance.now() - call.startedAt;
      if (lastedMs >= LONG_MS) this.#remember(name, Math.max(lastedMs, this.#longest.get(name) ?? 0));
    }
  }

  mayOutlastReplica(name: string): boolean {
    const allowedMs = this.timeLeftMs() - MARGIN_MS;
    if (allowedMs === Number.POSITIVE_INFINITY) return false;
    if ((this.#longest.get(name) ?? 0) > allowedMs) return true;
    return [...this.#running].some((each) => each.name === name && performance.now() - each.startedAt > allowedMs);
  }

  #remember(name: string, longestMs: number): void {
    this.#longest.delete(name);
    this.#longest.set(name, longestMs);
    const [oldest = ""] = this.#longest.keys();
    if (this.#longest.size > NAMES_MAX) this.#longest.delete(oldest);
  }
}

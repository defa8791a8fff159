/** Measures effects, so that a stopping replica starts none that may need more time than it has. */

const MARGIN_MS = 2_000;
/** A new replica has seen few calls. So, as in TCP's timeout, a multiple of their spread is added to the longest. */
const SPREADS = 5;
/** A spread alone leaves runs a few of the usual 30 seconds to finish. */
const ESTIMATE_MAX_MS = 25_000;
const CALLS_MAX = 20;
const NAMES_MAX = 1_000;

/** The latest calls of each effect on one replica. `timeLeftMs` is infinite unless the replica is stopping. */
export class EffectDurations {
  readonly #running = new Set<{ name: string; startedAt: number }>();
  readonly #recentMs = new Map<string, number[]>();

  constructor(private readonly timeLeftMs: () => number) {}

  async measure<T>(name: string, work: () => Promise<T>): Promise<T> {
    const call = { name, startedAt: performance.now() };
    this.#running.add(call);
    try {
      return await work();
    } finally {
      this.#running.delete(call);
      this.#remember(name, performance.now() - call.startedAt);
    }
  }

  mayOutlastReplica(name: string): boolean {
    const allowedMs = this.timeLeftMs() - MARGIN_MS;
    if (allowedMs === Number.POSITIVE_INFINITY) return false;
    const ended = this.#recentMs.get(name) ?? [];
    const oldest = [...this.#running].find((each) => each.name === name);
    const longestMs = Math.max(oldest ? performance.now() - oldest.startedAt : 0, ...ended);
    const estimateMs = Math.min(longestMs + SPREADS * (longestMs - Math.min(longestMs, ...ended)), ESTIMATE_MAX_MS);
    return Math.max(longestMs, estimateMs) > allowedMs;
  }

  #remember(name: string, lastedMs: number): void {
    const recent = [...(this.#recentMs.get(name) ?? []), lastedMs].slice(-CALLS_MAX);
    this.#recentMs.delete(name);
    this.#recentMs.set(name, recent);
    const [oldest = ""] = this.#recentMs.keys();
    if (this.#recentMs.size > NAMES_MAX) this.#recentMs.delete(oldest);
  }
}

/** The effects of a run that have begun, and whose outcomes are not recorded yet. Cancelling one leaves it in doubt. */

interface OpenEffect {
  readonly id: string;
  /** True if another replica may try it again as soon as this session is lost. */
  readonly mayRepeat: boolean;
}

export class OpenEffects {
  readonly #open = new Set<OpenEffect>();

  constructor(private readonly onEnd: () => void) {}

  get size(): number {
    return this.#open.size;
  }

  /**
   * True if the open effects may finish after the session is lost. A repeatable effect must stop then, because
   * another replica may start it again. All effects share one signal, so the others stop too.
   */
  get mayOutliveSession(): boolean {
    return this.size > 0 && ![...this.#open].some((each) => each.mayRepeat);
  }

  /** Returns whether one of these call ids is that of an open effect. */
  encloses(ids: readonly string[]): boolean {
    return ids.length > 0 && [...this.#open].some((each) => ids.includes(each.id));
  }

  async during<T>(effect: OpenEffect, work: () => Promise<T>): Promise<T> {
    this.#open.add(effect);
    try {
      return await work();
    } finally {
      this.#open.delete(effect);
      this.onEnd();
    }
  }
}

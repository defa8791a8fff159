/**
 * Releases concurrent replays in the order in which their calls first finished. Otherwise a task with new work could
 * take a semaphore ahead of the tasks that still have to reach their earlier effects.
 */

/** When a call finished, in cluster time, and a number that orders the calls of one millisecond. */
type Position = readonly [bigint, bigint];

export class ReplayOrder {
  readonly #queue: { position: Position; release: () => void }[] = [];
  #loading = 0;
  #scheduled = false;

  /** Returns the result of `loading`. If it has a position, first waits for all loads and for earlier results. */
  async load<T>(loading: Promise<T>, positionOf: (result: T) => Position | undefined): Promise<T> {
    this.#loading++;
    const result = await loading.finally(() => {
      this.#loading--;
      this.#releaseNext();
    });
    const position = positionOf(result);
    if (position) await new Promise<void>((release) => this.#queue.push({ position, release }));
    return result;
  }

  /** Releases one replay in each turn of the event loop, so that its task can start its next load first. */
  #releaseNext(): void {
    if (this.#scheduled) return;
    this.#scheduled = true;
    setImmediate(() => {
      this.#scheduled = false;
      if (this.#loading || !this.#queue.length) return;
      this.#queue.sort(({ position: a }, { position: b }) => Number(b[0] - a[0] || b[1] - a[1]));
      this.#queue.pop()?.release();
      this.#releaseNext();
    });
  }
}

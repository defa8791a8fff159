/** The line in which the callers of one agent wait for a lease name. The cluster sees them all as one session. */

export class LocalQueue {
  /** The waiters for each name that is in use. */
  readonly #waiting = new Map<string, Set<() => void>>();

  /** Waits until the caller is first. It must then call `leave`. Returns false if `signal` aborts first. */
  enter(name: string, signal: AbortSignal): Promise<boolean> {
    const line = this.#waiting.get(name);
    if (!line) {
      this.#waiting.set(name, new Set());
      return Promise.resolve(true);
    }
    if (signal.aborted) return Promise.resolve(false);
    return new Promise((resolve) => {
      const finish = (): void => {
        line.delete(finish);
        signal.removeEventListener("abort", finish);
        resolve(!signal.aborted);
      };
      line.add(finish);
      signal.addEventListener("abort", finish);
    });
  }

  leave(name: string): void {
    const [next] = this.#waiting.get(name) ?? [];
    if (next) next();
    else this.#waiting.delete(name);
  }
}

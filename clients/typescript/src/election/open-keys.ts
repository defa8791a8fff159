/**
 * Lets a term's open idempotency keys finish before a graceful stop aborts `lease.signal`. An aborted call would be
 * repeated, or be in doubt.
 *
 * During that wait, only keys inside an open one start. After the abort all keys start, because cleanup needs them.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { setImmediate as nextTurn } from "node:timers/promises";
import { now } from "../base/clock.js";
import { type Logger, logByFamily } from "../base/log.js";
import type { HeldLease } from "../session/leases/lease.js";

export const KEYS_WAIT_MS = 5_000;

/** The keys whose work the calling code belongs to. Some may have ended. */
const enclosingKeys = new AsyncLocalStorage<symbol[]>();

export class OpenKeys {
  readonly #open = new Set<symbol>();
  #stop: { readonly cause: string; readonly aborted: Promise<unknown> } | undefined;
  #deadline = Number.POSITIVE_INFINITY;
  #timer: NodeJS.Timeout | undefined;

  constructor(
    private readonly lease: HeldLease,
    private readonly log: Logger,
  ) {
    lease.signal.addEventListener("abort", () => clearTimeout(this.#timer));
  }

  /** Resolves when the wait has ended. Unset before `stop`. */
  get finished(): Promise<unknown> | undefined {
    return this.#stop?.aborted;
  }

  /** Aborts the lease's signal once no key is open, or after `waitMs`. A later call can only shorten the wait. */
  stop(cause: string, waitMs: number): void {
    const { lease } = this;
    if (!lease.valid) return;
    const isIdle = !this.#stop && !this.#open.size && !lease.checkpoints.isWriting;
    this.#stop ??= { cause, aborted: once(lease.signal, "abort") };
    this.#deadline = Math.min(this.#deadline, now() + Math.min(waitMs, KEYS_WAIT_MS));
    if (isIdle || waitMs <= 0) {
      this.#abort();
      return;
    }
    if (!this.#timer && this.#open.size) {
      const message = `leader ${JSON.stringify(lease.name)} lets its idempotent calls (${this.#open.size}) finish before it stops`;
      logByFamily(this.log, "info", lease.name, "open keys", message);
    }
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.#abort(), Math.max(this.#deadline - now(), 0));
    void this.#abortIfFinished();
  }

  /**
   * Makes one idempotent call, from the request for its key until its outcome is recorded.
   *
   * If `whyStopped` returns an error, the term was stopped before the key was granted, and its work must not start.
   */
  async during<T>(call: (whyStopped: () => unknown) => Promise<T>): Promise<T> {
    const { signal } = this.lease;
    if (signal.aborted) return call(() => undefined);
    const outer = enclosingKeys.getStore()?.filter((each) => this.#open.has(each)) ?? [];
    if (this.#stop && !outer.length) {
      await this.#stop.aborted;
      throw signal.reason;
    }

    // A function that has ended by itself was not stopped, so the calls that it has left behind still start.
    const whyStopped = () => (outer.length || signal.reason?.facts.cause === "released" ? undefined : signal.reason);
    const key = Symbol();
    this.#open.add(key);
    try {
      return await enclosingKeys.run([...outer, key], call, whyStopped);
    } finally {
      this.#open.delete(key);
      void this.#abortIfFinished();
    }
  }

  /**
   * First lets the caller store its progress and reach its next key. After the abort, that key would pass for cleanup,
   * and start with an aborted signal.
   */
  async #abortIfFinished(): Promise<void> {
    if (!this.#stop || this.#open.size) return;
    await nextTurn();
    await this.lease.checkpoints.settled();
    await nextTurn();
    this.#abort();
  }

  #abort(): void {
    if (this.#stop && this.lease.valid) this.lease.lose(this.#stop.cause);
  }
}

/** The handle of a lease. */

import { setTimeout as sleep } from "node:timers/promises";
import type { Session } from "../connection/types.js";
import { Indefinite, LeaseLost, TenureError, Unavailable } from "../errors.js";

export interface Lease extends AsyncDisposable {
  readonly name: string;
  /** The fencing token, which grows with every grant of this name. Pass it along with each write. */
  readonly token: bigint;
  /** Aborts with `LeaseLost` when the lease is taken away or released, and up to 2 seconds before it could expire. */
  readonly signal: AbortSignal;
  /** True if the holder may act now. This reads the clock, so it is right after a blocked event loop. */
  readonly valid: boolean;
  /**
   * Gives the lease back, and returns whether it was still held. Call it once the work has stopped, also after a loss:
   * until then, the name stays taken within this agent, and after a kill in the cluster too.
   * If it throws `Indefinite`, the release goes on in the background.
   */
  release(): Promise<boolean>;
}

export const MARGIN_MAX_MS = 2_000;
const RETRY_DELAY_MS = 200;

/** Repeats `call` until it has an answer. Returns undefined after a final refusal, or when the session has ended. */
export async function persist<T>(session: Session, call: () => Promise<T>, onDelay?: () => void) {
  while (!session.signal.aborted) {
    try {
      return await call();
    } catch (error) {
      const delayMs = error instanceof TenureError ? error.retryDelayMs : 0;
      if (!(delayMs || error instanceof Unavailable || error instanceof Indefinite)) break;
      onDelay?.();
      await sleep(Math.max(delayMs, RETRY_DELAY_MS), undefined, { signal: session.signal }).catch(() => {});
    }
  }
  return undefined;
}

export class HeldLease implements Lease {
  readonly #session: Session;
  readonly #stopped = new AbortController();
  readonly #marginMs: number;
  readonly #onReleased: () => void;
  #timer: NodeJS.Timeout | undefined;
  #release: Promise<boolean> | undefined;
  readonly signal: AbortSignal = this.#stopped.signal;

  constructor(
    readonly name: string,
    readonly token: bigint,
    session: Session,
    ttlMs: number,
    onReleased: () => void,
  ) {
    this.#session = session;
    this.#marginMs = Math.min(ttlMs / 5, MARGIN_MAX_MS);
    this.#onReleased = onReleased;
    this.#watchExpiry();
  }

  get valid(): boolean {
    if (this.#session.signal.aborted || this.#session.remainingMs() <= 0) this.lose("expired");
    return !this.signal.aborted;
  }

  #watchExpiry(): void {
    const leftMs = this.#session.remainingMs() - this.#marginMs;
    if (leftMs <= 0) this.lose("expiring");
    else this.#timer = setTimeout(() => this.#watchExpiry(), leftMs).unref();
  }

  /** Tells the holder to stop. The handle never becomes valid again. */
  lose(cause: string): void {
    clearTimeout(this.#timer);
    const message = `lease ${JSON.stringify(this.name)} (token ${this.token}) must not be used any more: ${cause}`;
    this.#stopped.abort(new LeaseLost(message, { reason: "LEASE_LOST", facts: { cause, token: `${this.token}` } }));
  }

  release(): Promise<boolean> {
    this.#release ??= new Promise((resolve, reject) => {
      const { name, token } = this;
      const message = `the release of lease ${JSON.stringify(name)} is not confirmed yet, and is being retried`;
      const onDelay = (): void => reject(new Indefinite(message, { reason: "CLIENT_TIMEOUT" }));
      void persist(this.#session, () => this.#session.call("releaseLease", { name, token }), onDelay).then((answer) => {
        // The cluster also confirms the release of a lease that a kill has ended.
        const wasHeld = answer !== undefined && ["released", "expiring", "closing"].includes(this.#cause);
        this.#release = Promise.resolve(wasHeld);
        this.#onReleased();
        resolve(wasHeld);
      });
    });
    this.lose("released");
    return this.#release;
  }

  get #cause(): string {
    return (this.signal.reason as LeaseLost).facts.cause ?? "";
  }

  /** Does not throw for an unconfirmed release, because the work is done and the release goes on. */
  async [Symbol.asyncDispose](): Promise<void> {
    await this.release().catch(() => {});
  }
}

/** Keeps the outcomes of effects whose session ended before they were recorded, and reports them in a later session. */

import { setTimeout as sleep } from "node:timers/promises";
import { Indefinite, SessionLost, Unavailable } from "../../base/errors.js";
import type { Logger } from "../../base/log.js";
import type { LateOutcome, Session } from "./types.js";

const RETRY_MS = 200;

export class LateOutcomes {
  /** For each outcome, the session that was last asked to send it. */
  readonly #unsent = new Map<LateOutcome, Session | undefined>();
  readonly #waiters: (() => void)[] = [];

  constructor(private readonly log: Logger) {}

  get size(): number {
    return this.#unsent.size;
  }

  add(outcome: LateOutcome): void {
    this.#unsent.set(outcome, undefined);
  }

  /** Resolves when each outcome has been recorded or given up. */
  async ended(): Promise<void> {
    if (this.size) await new Promise<void>((resolve) => this.#waiters.push(resolve));
  }

  /** Starts sending each outcome in `session`, unless that session is already sending it. */
  sendIn(session: Session): void {
    for (const [outcome, sender] of this.#unsent) {
      this.#unsent.set(outcome, session);
      if (sender !== session) void this.#send(outcome, session);
    }
  }

  giveUp(why: string): void {
    for (const outcome of this.#unsent.keys()) if (this.#remove(outcome)) outcome.onFailure?.(why);
  }

  async #send(outcome: LateOutcome, session: Session): Promise<void> {
    while (!session.signal.aborted) {
      try {
        await outcome.send(session);
        if (this.#remove(outcome)) this.log.info(`the outcome of ${outcome.label} is recorded in a new session`);
        return;
      } catch (error) {
        const isTransient = [Unavailable, Indefinite, SessionLost].some((kind) => error instanceof kind);
        if (!isTransient) {
          if (this.#remove(outcome)) outcome.onFailure?.(error);
          return;
        }
      }
      await sleep(RETRY_MS, undefined, { ref: false });
    }
  }

  /** Returns true only for the first removal of an outcome, so that its end is reported once. */
  #remove(outcome: LateOutcome): boolean {
    const wasUnsent = this.#unsent.delete(outcome);
    if (!this.size) for (const resolve of this.#waiters.splice(0)) resolve();
    return wasUnsent;
  }
}

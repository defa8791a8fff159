/**
 * The calls of one run that wait for a larger allowance.
 *
 * One loop serves them in their order of arrival, and a rejection stands for all larger amounts, so 500 calls poll the
 * cluster like one. A call that fits overtakes those that do not, because they may be waiting for its end.
 */

import { UNITS } from "../base/amounts.js";
import { now } from "../base/clock.js";
import type { ExtendShareResponse } from "../base/generated/tenure/v1/budget_pb.js";
import { isUnanswered } from "../session/connection/requests.js";
import type { Claim } from "./claims.js";

const PAUSE_MIN_MS = 50;
const PAUSE_MAX_MS = 1_000;

interface Allowance {
  /** Opens the reservation if it fits. Throws if the run has ended. */
  tryTake(claim: Claim): boolean;
  /** Asks the cluster for enough. Returns undefined if it has only waited for another request. */
  ask(claim: Claim): Promise<ExtendShareResponse | undefined>;
  hasReservations(): boolean;
}

interface Wait {
  readonly claim: Claim;
  readonly signal: AbortSignal;
  /** The end of the usual wait, on the clock of `now`. */
  readonly until: number;
  isExtended(isHeldByOthers?: boolean): boolean;
  toError(answer: ExtendShareResponse): Error;
}

interface Rejection {
  readonly claim: Claim;
  readonly answer: ExtendShareResponse;
}

export class BudgetQueue {
  /** Each wait, with the function that ends it. */
  readonly #waits = new Map<Wait, (failure?: { error: unknown }) => void>();
  #isServing = false;
  #pauseMs = PAUSE_MIN_MS;
  #endPause = (): void => {};

  constructor(private readonly allowance: Allowance) {}

  /** Resolves when the reservation is open. */
  join(wait: Wait): Promise<void> {
    const { signal } = wait;
    return new Promise((resolve, reject) => {
      const abort = (): void => end({ error: signal.reason });
      const end = (failure?: { error: unknown }): void => {
        this.#waits.delete(wait);
        signal.removeEventListener("abort", abort);
        if (!this.#waits.size) this.wake();
        if (failure) reject(failure.error);
        else resolve();
      };
      signal.addEventListener("abort", abort);
      this.#waits.set(wait, end);
      this.#pauseMs = PAUSE_MIN_MS;
      if (this.#isServing) this.wake();
      else void this.#serve();
    });
  }

  /** Checks the waits again at once. */
  wake(): void {
    this.#endPause();
  }

  async #serve(): Promise<void> {
    this.#isServing = true;
    while (this.#waits.size) {
      const paused = new Promise<void>((resolve) => (this.#endPause = resolve));
      await this.#checkAll();
      const time = now();
      let pauseMs = this.#pauseMs;
      for (const { until } of this.#waits.keys()) if (until > time) pauseMs = Math.min(pauseMs, until - time);
      this.#pauseMs = Math.min(2 * this.#pauseMs, PAUSE_MAX_MS);
      const timer = setTimeout(this.#endPause, Math.ceil(pauseMs));
      await paused;
      clearTimeout(timer);
    }
    this.#isServing = false;
  }

  async #checkAll(): Promise<void> {
    const rejections: Rejection[] = [];
    for (const [wait, end] of this.#waits) {
      const known = rejections.find((each) => isAtLeast(wait.claim, each.claim));
      if (known && this.#mayGoOn(wait, known.answer)) continue;
      try {
        const answer = await this.#takeOrAsk(wait);
        if (answer) rejections.push({ claim: wait.claim, answer });
      } catch (error) {
        // A long wait must survive the restart of a sidecar, as the calls that it waits for do.
        const isExtended = isUnanswered(error) && now() >= wait.until && wait.isExtended();
        if (!isExtended) end({ error });
      }
    }
  }

  /** Ends the wait, or returns the rejection after which it goes on. Throws if it has to give up. */
  async #takeOrAsk(wait: Wait): Promise<ExtendShareResponse | undefined> {
    while (this.#waits.has(wait)) {
      if (this.allowance.tryTake(wait.claim)) break;
      // A reservation that ends during the request still counts in its answer.
      const couldGoOn = this.#mayGoOn(wait);
      const answer = await this.allowance.ask(wait.claim);
      if (!answer?.refusedBy) continue;
      if (couldGoOn || this.#mayGoOn(wait, answer)) return answer;
      throw wait.toError(answer);
    }
    this.#waits.get(wait)?.();
    return undefined;
  }

  /** A reservation usually ends below its amount, so waiting helps if reservations are what fills the budget. */
  #mayGoOn(wait: Wait, answer?: ExtendShareResponse): boolean {
    if (now() >= wait.until) return wait.isExtended(answer?.heldByOthers);
    return answer?.heldByOthers || this.allowance.hasReservations();
  }
}

function isAtLeast(one: Claim, other: Claim): boolean {
  return UNITS.every((unit) => (one.amount[unit] ?? 0) >= (other.amount[unit] ?? 0));
}

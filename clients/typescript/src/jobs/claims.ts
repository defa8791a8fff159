/**
 * A *claim* is the highest cost of one call, from the start of its wait for a budget until it is settled.
 *
 * A wait inside a reservation keeps that reservation open, so it must not wait for it. JavaScript does not show where
 * a block ends. `run.reserve` therefore leaves its claim in the caller's async context, where later calls find it.
 * Tasks that the same code starts next find it too, so an enclosing claim is only likely to enclose them.
 */

import type { Amount } from "../base/amounts.js";
import { now } from "../base/clock.js";
import type { Site } from "../base/stacks.js";

/** A response that nobody has read for this long does not end by itself: its reader has left, or waits too. */
const UNREAD_MS = 5_000;

export class Claim {
  /** A claim of `run.reserve` becomes "manual". A metered request is "unsent" until its limit has admitted it. */
  state: "unsent" | "manual" | "sent" | "background" | "ended" = "unsent";
  /** Set while a response has arrived, and its reader asks for no more of it. */
  unreadSince: number | undefined;
  readonly #outer: Claim[];
  #isNew = false;
  #startsWithWait = false;

  /** `previous` is the claim in the caller's context, and `site` the stack of a call of `run.reserve`. */
  constructor(
    readonly amount: Partial<Amount>,
    previous: Claim | undefined,
    private readonly site?: Site,
  ) {
    // The tasks of a loop reserve from one place, and are siblings even if they start one by one.
    this.#outer = previous?.openBlocks.filter((each) => !site || placeOf(each.site) !== placeOf(site)) ?? [];
  }

  /** The reservations around this call. */
  get enclosing(): Claim[] {
    return this.#outer.filter((each) => each.state === "manual");
  }

  /** The reservations around the code that follows this call. */
  get openBlocks(): Claim[] {
    return this.state === "manual" ? [...this.enclosing, this] : this.enclosing;
  }

  /** True if the call has certainly cost nothing so far. */
  get isUnused(): boolean {
    return this.state === "unsent" || this.#startsWithWait;
  }

  /** Notes that the caller of `run.reserve` gets the reservation in this iteration of the event loop. */
  handOut(): void {
    this.state = "manual";
    this.#isNew = true;
    process.nextTick(() => (this.#isNew = false));
  }

  /** Encloses a wait for a limit. A block that starts with that wait, and ends with its error, has sent nothing. */
  async whileQueued(waiting: Promise<unknown>): Promise<void> {
    this.#startsWithWait ||= this.#isNew;
    try {
      await waiting;
    } catch (error) {
      process.nextTick(() => (this.#startsWithWait = false));
      throw error;
    }
    this.#startsWithWait = false;
  }

  get isUnread(): boolean {
    return this.unreadSince !== undefined && now() - this.unreadSince >= UNREAD_MS;
  }
}

/** Returns the line that has called `run.reserve`, and that line's caller. */
function placeOf(site: Site | undefined): string {
  return String(site?.stack).split("\n").slice(2, 4).join();
}

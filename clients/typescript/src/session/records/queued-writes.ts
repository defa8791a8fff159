/**
 * Finds the writes that may be an effect's own, although they were observed in another call.
 *
 * A queue, such as the one in Slack's SDK, starts its next request in the async context of the previous one. The first
 * callers then seem to send everything, and the others nothing. The sign of that is a *stray*: a request that outlives
 * its call or starts after it. This file only raises doubts, and never proves an outcome.
 */

import { allowsReturn, isOpen, isUnknownWrite, isWrite, mustBeResent, type Request } from "./request-states.js";

/** Identifies the function of an effect. It is undefined for a step or a lookup. */
export type Caller = string | object | undefined;

interface Write {
  readonly request: Request;
  /** The function in whose context it has started. */
  readonly host: Caller;
  /** The origins of that call's earlier writes. The first write of a call is taken for its own. */
  readonly follows: "nothing" | "sameOrigin" | "otherOrigin";
  /** True if one of those was still open, as it is when a queue starts its first batch in one context. */
  readonly overlaps: boolean;
  /** The function of a call that has ended after it without a write of its own, and so accounts for it. */
  claimedBy?: Caller;
}

/** Links point only forward, so the writes from before the oldest running effect are garbage. */
interface Link {
  next?: Link & Write;
}

let last: Link = {};

/** Lists a write, which follows the `earlier` requests of its call. */
export function noteWrite(request: Request, host: Caller, earlier: readonly Request[]): void {
  const writes = earlier.filter(isWrite);
  let follows: Write["follows"] = writes.length ? "otherOrigin" : "nothing";
  if (writes.some((each) => each.origin === request.origin)) follows = "sameOrigin";
  last.next = { request, host, follows, overlaps: writes.some(isOpen) };
  last = last.next;
}

/** The writes of this process that start while one call of an effect runs. */
export class ConcurrentWrites {
  readonly #start = last;

  constructor(private readonly caller: Caller) {}

  /** Returns whether a stray comes from the same function, or goes to the origin of one of the call's requests. */
  hasStrayBeside(own: readonly Request[]): boolean {
    const origins = new Set(own.map((each) => each.origin));
    return this.#list().some(
      ({ request, host }) => request.isStray && (host === this.caller || origins.has(request.origin)),
    );
  }

  /**
   * Ends a call that has shown no write. Returns the writes that may be its own, and have not succeeded.
   *
   * Each such call accounts for one ended write, and for a lost one last. So a loss puts every call in doubt that could
   * have suffered it, until as many calls as writes have ended. It does not affect the rest of the queue.
   */
  claim(hasReturned: boolean): Request[] {
    const { caller } = this;
    const queued = this.#list().filter((each) => this.#mayBeOwn(each));
    const unclaimed = queued.filter((each) => !each.claimedBy);
    const strays = unclaimed.filter(({ request }) => request.isStray);
    const success = unclaimed.find(({ request }) => allowsReturn(request));
    const rejection = strays.find(({ request }) => mustBeResent(request));
    const hasSeenQueue = queued.some(({ request, host }) => request.isStray && host === caller);
    const lost = unclaimed
      .filter(({ request, host, overlaps }) => request.isStray || (host === caller && (overlaps || hasSeenQueue)))
      .filter(({ request }) => isUnknownWrite(request) && !isOpen(request));

    // Another function that returns may not use HTTP at all, so it does not account for a failure.
    const claimed = hasReturned
      ? (success ?? [rejection, ...lost].find((each) => each?.host === caller))
      : (rejection ?? success ?? lost[0]);
    if (claimed) claimed.claimedBy = caller;
    if (lost.length || success || !hasReturned) return lost.map((each) => each.request);

    // No success explains this return, so the function may have ignored a rejection, or have stopped waiting.
    const mayHaveLostClaim = queued.some(({ claimedBy }) => claimedBy && claimedBy !== caller);
    if (claimed && !mayHaveLostClaim) return [claimed.request];
    return strays.filter(({ request, host }) => host === caller && isOpen(request)).map((each) => each.request);
  }

  /** Leaves out the background requests of a library, such as analytics, and the model calls of steps. */
  #mayBeOwn({ host, follows }: Write): boolean {
    if (host === this.caller) return follows !== "nothing";
    return host !== undefined && follows === "sameOrigin";
  }

  #list(): Write[] {
    const writes: Write[] = [];
    for (let each = this.#start.next; each; each = each.next) writes.push(each);
    return writes;
  }
}

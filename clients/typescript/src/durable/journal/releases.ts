/**
 * Decides how an attempt ends: which failed calls the next one tries again, and whether this one counts.
 *
 * For example, a batch catches the error of `send(ann)`, completes `send(bob)`, and then throws "1 email failed". An
 * effect has followed the error, so attempt 2 gets it replayed, and fails alike. That would never heal, so this module
 * releases the error. Attempt 2 does not count, and attempt 3 runs `send(ann)` again. It owes the call that followed:
 * it must come back to `send(bob)` to succeed.
 *
 * This module has no clock or I/O. endings.ts gathers the facts, and clients/conformance/replay.json has cases.
 */

import { Owed } from "./entries.js";

/** Calls are only compared, so none of their state can affect the decision. */
export type AttemptFacts<Call> = Readonly<{
  needsTrialReplay: boolean;
  isInterrupted: boolean; // The run has ended early, or waits for an approval.
  followsUncounted: boolean;
  isRetriedByOperator: boolean;
  hasRetried: boolean; // It has tried a failed call again.
  hasNewEffect: boolean;
  hasNewCheckpoint: boolean;
  hasNewStep: boolean;
  hasSkippedCall: boolean; // It has not reached a call of the previous attempt.
  hasDoubts: boolean;
  replayed: ReadonlySet<Call>; // Their errors came from the journal.
  outdated: ReadonlySet<Call>; // Replayed, although an operator has settled or retried them.
  insideDoubts: ReadonlySet<Call>; // Replayed inside an effect that is now in doubt, and not recovered from.
}>;

/** The handler's error, and the calls by the part that they played in it. The sets overlap. */
export type FailureFacts<Call> = Readonly<{
  isDeferral: boolean;
  isForced: boolean; // Tenure has rejected a call.
  isTenureError: boolean;
  isRaisedAgain: boolean; // It is a call's error, from a `catch` block that has made other calls.
  raised: ReadonlySet<Call>; // All calls that have raised an error.
  failed: ReadonlySet<Call>; // The journal keeps their errors.
  ending: ReadonlySet<Call>; // Their errors are the handler's error, or its causes.
  uncaught: ReadonlySet<Call>; // No later call can have depended on their errors.
  batches: ReadonlySet<Call>; // They enclose replayed errors, like a step that runs a batch.
  recovered: ReadonlySet<Call>;
  bare: ReadonlySet<Call>; // Steps without arguments.
  withoutFallback: ReadonlySet<Call>; // They have failed, and are known to have no fallback.
  replaced: ReadonlySet<Call>; // As in fallbacks.ts, unless a person has allowed another try.
  likeRaised: ReadonlySet<Call> | undefined; // If the handler has raised a caught error later: the errors of that kind.
}>;

export interface Ending<Call> {
  /** The calls to try again, by what is owed of the calls after them. */
  releases: Map<Owed, Call[]>;
  counts: boolean;
  /** Only their fallbacks keep these from being released. With `asks`, a person decides about them. */
  kept?: Call[];
  asks?: boolean;
}

/** Decides how the attempt ends. There is no `failure` if its handler has returned. */
export function decideEnding<Call>(attempt: AttemptFacts<Call>, failure?: FailureFacts<Call>): Ending<Call> {
  let ending: Ending<Call>;
  // Rule "Interrupted attempt": a stop by Tenure says nothing about the errors, and a trial replay needs them again.
  if (!failure || attempt.needsTrialReplay || attempt.isInterrupted) {
    ending = { releases: new Map(), counts: !attempt.needsTrialReplay };
  } else if (attempt.outdated.size) {
    // Rule "Settled error": those that an operator has settled or retried are released alone, at no cost.
    ending = { releases: new Map([[Owed.CALL, [...attempt.outdated]]]), counts: false };
  } else {
    ending = decideFailure(attempt, failure);
  }
  const released = new Set([...ending.releases.values()].flat());
  // Rule "Inside a doubt": the errors inside an effect in doubt are released, or its next try would fail alike.
  if (!hasProgressed(attempt)) {
    const insideDoubts = except(attempt.insideDoubts, released);
    ending.releases.set(Owed.CALL, [...(ending.releases.get(Owed.CALL) ?? []), ...insideDoubts]);
  }
  return ending;
}

function decideFailure<Call>(attempt: AttemptFacts<Call>, failure: FailureFacts<Call>): Ending<Call> {
  const caught = listCaught(attempt, failure);
  const fresh = except(except(failure.raised, attempt.replayed), failure.batches);
  const isOwn = isOwnFailure(attempt, failure);
  const suspects = among([...caught, ...fresh], failure.withoutFallback);
  let released = caught;
  // Rule "Progress": caught errors stay, because progress can shrink the work list, which hides the owed calls.
  if (hasProgressed(attempt)) released = [];
  // Rule "Own failure": a handler that fails or defers by itself gets its caught errors released, so that a batch
  // recovers. After any other failure, that applies only to those that it has thrown after all.
  else if (!isOwn) released = among(caught, failure.ending);
  // Rule "Likely cause": prefer the errors like one that it has thrown, and then those without a fallback.
  else if (failure.likeRaised) released = among(caught, failure.likeRaised);
  // The suspects may fail forever without being the cause, so an operator's retry releases the others too.
  else if (suspects.length && !attempt.isRetriedByOperator) released = among(caught, failure.withoutFallback);
  // Rule "Final fallback": an error that a fallback has replaced stays unless the handler throws it, or
  // both calls would happen. If an operator's retry fails too, with nothing else to try, a person is asked.
  const kept = except(among(released, failure.replaced), failure.ending);
  released = except(released, new Set(kept));

  // Rule "Free attempt": an attempt that fails for errors which it has only replayed does not count.
  let isFree = released.length > 0 || among(attempt.replayed, failure.ending).length > 0;
  // Calls that keep failing must use up the attempts.
  if (attempt.followsUncounted) isFree &&= !fresh.length;
  // A batch first retries its last failures, because no effect has followed them. The others still need a try.
  else isFree ||= isOwn && caught.length > 0 && attempt.hasRetried && !failure.isDeferral;

  // Rule "Uncaught error": it is released, or the occurrence could never recover. The calls after it have only run
  // beside it, whereas those after a caught error may depend on that.
  const releases = new Map([[Owed.BESIDE, among(failure.uncaught, failure.failed)]]).set(Owed.CALL, released);
  const asks = kept.length > 0 && attempt.isRetriedByOperator && !failure.isDeferral && !isFree;
  return { releases, counts: !isFree, kept, asks };
}

/** Returns the replayed errors that the handler has caught, and that may be released. */
function listCaught<Call>(attempt: AttemptFacts<Call>, failure: FailureFacts<Call>): Call[] {
  const replayed = except(attempt.replayed, failure.uncaught);
  // Rule "Recovered error": it stays if the handler's own retry of the call has succeeded.
  const recovered = new Set(except(failure.recovered, new Set(among(failure.bare, failure.replaced))));
  const caught = replayed.filter((each) => !recovered.has(each) || failure.ending.has(each));
  // If each item of a batch starts with the same bare step, the next item's success only looks like a retry.
  if (!caught.length && attempt.isRetriedByOperator && !failure.isDeferral) return among(replayed, failure.bare);
  return caught;
}

function isOwnFailure<Call>(attempt: AttemptFacts<Call>, failure: FailureFacts<Call>): boolean {
  // A batch's error only sums up the errors inside it, so it counts as the handler's own.
  const passedOn = except(among(failure.ending, failure.uncaught), failure.batches);
  // A call's own error is no stop, even if it is one of Tenure's errors.
  const isStop = failure.isForced || (failure.isTenureError && !among(failure.ending, failure.failed).length);
  return !(passedOn.length || failure.isRaisedAgain || isStop || attempt.hasDoubts);
}

function hasProgressed(attempt: AttemptFacts<unknown>): boolean {
  // A new step may be the skipped one, with arguments that differ in every attempt, such as a timestamp.
  return attempt.hasNewEffect || attempt.hasNewCheckpoint || (attempt.hasNewStep && !attempt.hasSkippedCall);
}

const among = <Call>(calls: Iterable<Call>, others: ReadonlySet<Call>) => [...calls].filter((it) => others.has(it));
const except = <Call>(calls: Iterable<Call>, others: ReadonlySet<Call>) => [...calls].filter((it) => !others.has(it));

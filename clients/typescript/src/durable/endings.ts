/**
 * Decides what the end of a handler means for the errors that it has caught, and whether its return is a success.
 *
 * A handler that catches a call's error may then start other effects. Later attempts get the same error *replayed*, so
 * that they take the same branch. A replayed error never heals, so this file chooses the errors to *release*: the next
 * attempt really tries those calls again. The calls that followed them are then *owed*: it has to come back to them.
 *
 * Rules
 * - The error that ended an attempt is tried again, or the occurrence could never recover.
 * - So are all replayed errors, if the attempt made no progress and the handler failed or deferred by itself. That is
 *   how a batch that collects its failures recovers. Such an attempt has tried nothing, so it does not count.
 * - A stop by Tenure and the uncaught error of a later call say nothing about the caught errors, which stay.
 * - A handler that returns has succeeded, unless `decideReturn` (durable/decisions.ts) holds it.
 */

import { callId } from "../base/codec/keys.js";
import { RecordInProgress, TenureError } from "../base/errors.js";
import { CallNotice } from "../base/generated/tenure/v1/job_pb.js";
import type { ProviderErrors } from "../jobs/extensions.js";
import { isDeferred, unwrap } from "../jobs/failures.js";
import { listCauses } from "../jobs/reporting/stacks.js";
import { decideReturn, listSkipped } from "./decisions.js";
import { holdPath, putInDoubt } from "./holds.js";
import { type Entry, hasFailed, isNewWork, Owed } from "./journal/entries.js";
import { needsRehearsal } from "./rehearsals.js";
import type { Replay } from "./replay.js";
import type { RunState } from "./state.js";

/** Throws if the handler has returned without an effect that it has to reach, because that work may be half done. */
export async function checkSuccess(state: RunState): Promise<void> {
  const { context, facts, replay } = state;
  if (!context.message.hasPath || state.approvals.requests.size) return;
  await replay.load();
  const holds = replay.isOn ? decideReturn(facts, replay.journal.stops.values()) : [];
  for (const { about, why, holdsPath } of holds) {
    if (holdsPath) throw await holdPath(state, about, why);
    await putInDoubt(context, about, why).catch((error) => {
      if (!(error instanceof RecordInProgress)) throw error; // Another occurrence has taken the effect over.
    });
  }
  for (const record of listSkipped(facts)) state.notices.add(CallNotice.SKIPPED, record);
}

/** Saves the journal for the next attempt. Returns true if that should start at once, and this one not count. */
export async function closeJournal(
  state: RunState,
  failure: { error: unknown } | undefined,
  providers: ProviderErrors,
): Promise<boolean> {
  const { replay } = state;
  const { journal } = replay;
  if (!replay.isOn || state.context.remainingMs() <= 0) return false;

  // A rehearsal (rehearsals.ts) must meet the same errors, so none is released before it.
  let isUncounted = needsRehearsal(state);
  if (failure && !isUncounted) isUncounted = releaseErrors(state, failure.error, providers);
  journal.isUncounted = isUncounted;
  releaseInsideDoubts(state);

  // A stored journal is brought up to date, even if this attempt alone would not have needed one.
  journal.needsSaving ||= replay.hasPages && journal.entries.size > 0;
  // Only a later attempt reads the journal. An operator can also retry a success that has caught errors.
  const mayContinue = failure || state.approvals.requests.size > 0 || [...journal.entries.values()].some(hasFailed);
  if (!mayContinue) return false;
  // If this fails, the saved pages still cover every effect, as they do after a crash.
  const isSaved = await replay.save().catch(() => false);
  return isSaved && journal.isUncounted;
}

/** The calls that have thrown in an attempt whose handler has failed. One call can be in several lists. */
interface Failures {
  /** The handler has let their errors through, or has thrown its own with them as its cause. */
  ending: Entry[];
  /** Those of them that have not just collected the replayed errors of the calls inside them. */
  passedOn: Entry[];
  /** No call can have depended on their errors. */
  uncaught: Set<Entry>;
  /** Their errors were replayed, and the handler has continued without their results. */
  caught: Entry[];
  /** True if a call was really tried in this attempt, and has failed. */
  hasNewFailure: boolean;
  /** True if the handler has failed by itself, and not through a call or Tenure. */
  isOwnFailure: boolean;
}

/** Marks the failed calls that the next attempt tries again. Returns true if this attempt does not count. */
function releaseErrors(state: RunState, error: unknown, providers: ProviderErrors): boolean {
  const { replay, path } = state;
  const { journal } = replay;
  if (!state.context.valid || state.approvals.requests.size) return false; // Tenure has stopped the attempt.
  if (replay.outdatedErrors.size) {
    // An operator has settled or retried these calls.
    journal.release(replay.outdatedErrors, Owed.ARGUMENTS, path.withOtherArguments);
    return true;
  }
  const failures = classifyFailures(state, error, providers);
  const released = chooseReleased(replay, failures);
  journal.release([...failures.uncaught].filter(hasFailed), Owed.BESIDE);
  journal.release(released, Owed.ARGUMENTS, path.withOtherArguments);
  return isUncountedFailure(replay, failures, released, () => isDeferred(error, providers));
}

/** Returns whether the attempt has failed for errors that it only replayed, and so uses up no attempt. */
function isUncountedFailure(replay: Replay, failures: Failures, released: Entry[], defers: () => boolean): boolean {
  const followsUncounted = replay.journal.lastPage?.uncounted ?? false;
  if (followsUncounted && failures.hasNewFailure) return false; // Calls that keep failing must use up the attempts.
  const endsWithReplayedError = failures.ending.some((each) => replay.replayedErrors.has(each));
  if (released.length || endsWithReplayedError) return true;
  // A batch has retried some failed items, but has only replayed the errors of the others, which still need their try.
  const hasTriedAPart = failures.isOwnFailure && failures.caught.length > 0 && replay.hasRetried;
  return hasTriedAPart && !defers() && !followsUncounted;
}

/** Sorts the calls that have thrown by the part that they played in the handler's `error`. */
function classifyFailures(state: RunState, error: unknown, providers: ProviderErrors): Failures {
  const { replay } = state;
  const ending = listCauses(error).flatMap((each) => replay.thrown.get(each) ?? []);
  const uncaught = listUncaught(replay, ending);

  // A collector is a call around a replayed error. If it fails, that counts as the handler's own failure.
  const collectors = new Set([...replay.replayedErrors].flatMap(enclosingCalls));
  const thrown = [...replay.thrown.values()].flat();
  const hasNewFailure = thrown.some((each) => !replay.replayedErrors.has(each) && !collectors.has(each.call));
  const passedOn = ending.filter((each) => !collectors.has(each.call));
  const isFromACall = passedOn.some((each) => uncaught.has(each));
  const isOwnFailure = !isFromACall && !state.facts.doubts.size && !isStop(state, error, ending, providers);

  const caught = listCaught(state, ending, uncaught, () => isDeferred(error, providers));
  return { ending, passedOn, uncaught, caught, hasNewFailure, isOwnFailure };
}

/** Returns the replayed errors that the handler has caught, except those that its own retry loop has overcome. */
function listCaught(state: RunState, ending: Entry[], uncaught: Set<Entry>, defers: () => boolean): Entry[] {
  const { replay } = state;
  const overcome = replay.journal.findOvercome();
  const replayed = [...replay.replayedErrors].filter((each) => !uncaught.has(each));
  const caught = replayed.filter((each) => !overcome.has(each) || ending.includes(each));
  if (!caught.length && state.context.message.retries && !defers()) {
    // In a batch whose items start with the same bare step, the next item's success looks like a successful retry.
    // So once an operator has retried the occurrence, the errors of bare steps count as caught.
    return replayed.filter((each) => each.bare);
  }
  return caught;
}

/** Returns the caught errors to try again. */
function chooseReleased(replay: Replay, { caught, ending, passedOn, isOwnFailure }: Failures): Entry[] {
  // New effects can shrink the work list, so only an attempt without progress shows which calls are owed.
  if (hasProgressed(replay)) return [];
  if (!isOwnFailure) return caught.filter((each) => ending.includes(each));
  // If the handler has rethrown a caught error, only the errors from the same line of code are tried again.
  const thrown = passedOn.filter(hasFailed);
  return thrown.length ? listAlike(replay, caught, thrown) : caught;
}

/** Returns the `errors` that the handler has treated like the `thrown` ones, such as those of the same batch. */
function listAlike(replay: Replay, errors: Entry[], thrown: Entry[]): Entry[] {
  const own = replay.journal.listOwn();
  const thrownLabels = new Set(thrown.map((each) => each.label));
  const thrownLines = new Set(thrown.map(lineOf));
  const callsAfterThrown = own.filter((each) => thrownLabels.has(each.after));
  const sitesAfterThrown = new Set(callsAfterThrown.map((each) => each.site));
  // An error that has led to a call from any other site was handled in another way, for example by a fallback.
  const otherCalls = own.filter((each) => !sitesAfterThrown.has(each.site));
  const handledLabels = new Set(otherCalls.map((each) => each.after));
  return errors.filter((each) => thrownLines.has(lineOf(each)) && !handledLabels.has(each.label));
}

/** Releases the replayed errors inside effects that are now in doubt. Otherwise their next tries would fail alike. */
function releaseInsideDoubts({ replay, facts }: RunState): void {
  const doubts = new Set([...facts.doubts.keys()].map(callId));
  const inside = [...replay.replayedErrors].filter((each) => enclosingCalls(each).some((id) => doubts.has(id)));
  const errors = inside.filter((each) => hasFailed(each) && !replay.overcome.has(each));
  if (errors.length && !hasProgressed(replay)) replay.journal.release(errors, Owed.CALL);
}

/** Returns the errors that no call can have depended on, among those that ended the handler or came after that. */
function listUncaught(replay: Replay, ending: Entry[]): Set<Entry> {
  const own = replay.journal.listOwn();
  const awaited = own.filter((each) => each.ended <= replay.handlerEnded);
  const lastStart = awaited.reduce((latest, each) => Math.max(latest, each.started), 0);
  // No call that the handler awaited has started after these errors.
  const uncaught = ending.filter((each) => each.ended > lastStart);
  // `Promise.all` drops the errors of its other tasks unseen.
  const later = own.filter((each) => hasFailed(each) && each.ended > lastStart);
  return new Set([...uncaught, ...listAlike(replay, later, uncaught)]);
}

/** Returns whether Tenure has ended the attempt, and not the handler. */
function isStop(state: RunState, error: unknown, ending: Entry[], providers: ProviderErrors): boolean {
  if (state.findRejection()) return true;
  if (ending.some(hasFailed)) return false; // The error is a call's own failure.
  return unwrap(error, providers).some((each) => each instanceof TenureError);
}

/** Returns whether the attempt has added an effect, a checkpoint or a step. */
function hasProgressed(replay: Replay): boolean {
  if (replay.hasNewEffect || replay.hasNewCheckpoint) return true;
  // A new step is no progress if it replaces a recorded one, as a step with the time in its arguments always does.
  const lastRun = replay.journal.lastPage?.token;
  // An entry that still has the last run's token was not reached by this attempt.
  const hasSkippedACall = replay.expected.some((each) => each.token === lastRun && !isNewWork(each));
  return replay.hasNewStep && !hasSkippedACall;
}

/** Returns the digest of the source line that has made the call. See `digestSite`. */
const lineOf = (each: Entry) => each.site.split(".")[0];

const enclosingCalls = (each: Entry) => each.inside.split("/");

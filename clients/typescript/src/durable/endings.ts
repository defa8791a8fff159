/** Ends an attempt: gathers the facts for `decideReturn` and `decideEnding`, and carries their decisions out. */

import { callId } from "../base/codec/keys.js";
import { quoted } from "../base/descriptions.js";
import { RecordInProgress, TenureError } from "../base/errors.js";
import { CallNotice } from "../base/generated/tenure/v1/job_pb.js";
import { listCauses } from "../base/stacks.js";
import { type RunContext, throwAsRunEnded } from "../jobs/context.js";
import type { Action, ProviderErrors } from "../jobs/extensions.js";
import { isDeferred, unwrap } from "../jobs/failures.js";
import { decideReturn, listAbandoned, listDropped, listSkipped } from "./decisions.js";
import { explainKept } from "./explanations.js";
import { findReplaced } from "./fallbacks.js";
import { holdPath, holdTry } from "./holds.js";
import { type Entry, hasFailed, isNewWork, lineOf } from "./journal/entries.js";
import type { Journal } from "./journal/journal.js";
import { type AttemptFacts, decideEnding, type Ending, type FailureFacts } from "./journal/releases.js";
import type { Replay } from "./replay.js";
import type { RunState } from "./state.js";

/** In a row. */
const FALLBACKS_MAX = 10;

/** Throws if the handler has returned without an effect that it has to reach, because that work may be half done. */
export async function checkSuccess(state: RunState): Promise<void> {
  const { context, facts, replay } = state;
  if (state.approvals.requests.size) return;
  // The attempt ends with these errors, so that a later one tries their calls again, and no others.
  try {
    state.unfinished.throwIfAny();
  } catch (error) {
    state.reject(error, error);
    throw error;
  }
  if (!context.message.hasPath) return;
  await replay.load();
  for (const id of findNeedlessFallbacks(replay.journal)) facts.caught.add(id);
  await reachTakenOver(state);
  for (const { about, why, holdsPath } of decideReturn(facts, replay.journal.stops.values())) {
    if (holdsPath) throw await holdPath(state, about, why);
    await holdTry(context, about, why);
  }
  for (const record of listSkipped(facts)) state.notices.add(CallNotice.SKIPPED, record);
}

/** Counts the unfinished effects with job scope as reached if another occurrence has taken them over. */
async function reachTakenOver({ context, facts }: RunState): Promise<void> {
  for (const { key, placement } of [...listAbandoned(facts), ...listDropped(facts)]) {
    // One effect that is still this occurrence's own is enough for a hold.
    if (!placement?.jobScope || !(await isTakenOver(context, key))) return;
    facts.reached.add(key);
  }
}

async function isTakenOver({ session }: RunContext, key: string): Promise<boolean> {
  try {
    await session.call("beginRecord", { key, peek: true, placement: { decorated: true, jobScope: true } });
  } catch (error) {
    if (error instanceof TenureError && error.reason === "RECORD_NOT_FOUND") return false;
    if (!(error instanceof RecordInProgress)) throwAsRunEnded(error);
  }
  return true;
}

/** Saves the journal for the next attempt. Returns true if that should start at once, and this one not count. */
export async function closeJournal(
  state: RunState,
  failure: { error: unknown } | undefined,
  providers: ProviderErrors,
): Promise<boolean> {
  const { replay } = state;
  const { journal } = replay;
  if (state.context.remainingMs() <= 0) return false;

  const described = failure && describeFailure(state, failure.error, providers);
  const ending = decideEnding(describeAttempt(state), described);
  const asked = new Map([...state.approvals.requests.values()].map((it) => [callId(it.effect ?? ""), it.jobScope]));
  noteUnfinished(journal, new Set(described && [...described.ending, ...described.uncaught]), asked);
  for (const [owed, released] of ending.releases) {
    if (released.length) journal.release(released, owed);
  }
  // No retry has recovered from these errors, so they displace no call.
  for (const each of described?.ending ?? [])
    if (each.series && hasFailed(each) && !each.bound) journal.discardError(each);
  journal.isUncounted = !ending.counts;
  if (ending.kept?.length) await reportKept(state, ending);

  // A stored journal is brought up to date, even if this attempt alone would not have needed one.
  journal.needsSaving ||= replay.hasPages && journal.entries.size > 0;
  // Only a later attempt reads the journal. An operator can also retry a success that has caught errors.
  const mayContinue = failure || state.approvals.requests.size > 0 || [...journal.entries.values()].some(hasFailed);
  if (!mayContinue) return false;
  // If this fails, the saved pages still cover every effect, as they do after a crash.
  const isSaved = await replay.save().catch(() => false);
  return isSaved && journal.isUncounted;
}

/** Names an error that stays for its fallback, because a batch that waits for that call would never finish. */
async function reportKept(state: RunState, { kept: [first] = [], asks }: Ending<Entry>): Promise<void> {
  const call = first && state.replay.seen?.get(first);
  if (!call) return;
  const { log, message } = state.context;
  state.keptError = explainKept(call);
  log.warn(`run ${message.runId} of ${quoted(message.job)}: ${quoted(state.keptError)}`);
  const why = `${state.keptError}. Accept the new path only if such calls may happen in addition to their fallbacks`;
  if (asks) await holdPath(state, call, why).catch(() => {}); // The attempt fails in any case.
}

function listReplaced({ facts, replay }: RunState, hasRaisedLater: boolean): Set<Entry> {
  const groups = replay.seen && findReplaced(facts, replay.seen, { hasRaisedLater });
  if (!groups) return new Set();
  // A success with the same key and other arguments may be a retry with a new client, or the next item of a batch.
  const byKey = replay.journal.findRecovered();
  for (const each of replay.journal.findRecovered({ needsEqualArguments: true }).keys()) byKey.delete(each);
  const replaced = [...replay.replayedErrors].filter((each) => groups.has(each.group) || byKey.has(each));
  const isAllowed = replaced.some((each) => facts.accepted.has(`path ${replay.seen?.get(each)?.key}`));
  return new Set(replaced.filter((each) => !(isAllowed && facts.isAccepted(BigInt(each.failed_token)))));
}

function describeAttempt(state: RunState): AttemptFacts<Entry> {
  const { context, facts, replay } = state;
  const { lastPage } = replay.journal;
  const doubts = new Set([...facts.doubts.keys()].map(callId));
  const insideDoubts = [...replay.replayedErrors].filter((each) => enclosingCalls(each).some((id) => doubts.has(id)));
  return {
    needsTrialReplay: replay.journal.withheld.length > 0 && !replay.journal.lastPage?.withheld?.length,
    isInterrupted: !context.valid || state.approvals.requests.size > 0,
    followsUncounted: lastPage?.uncounted ?? false,
    isRetriedByOperator: context.message.retries > 0,
    hasRetried: replay.hasRetried,
    hasNewEffect: replay.hasNewEffect,
    hasNewCheckpoint: context.hasNewCheckpoint,
    hasNewStep: replay.hasNewStep,
    // An entry that this attempt has reached has this attempt's token.
    hasSkippedCall: replay.expected.some((each) => each.token === lastPage?.token && !isNewWork(each)),
    hasDoubts: doubts.size > 0,
    replayed: new Set(replay.replayedErrors),
    outdated: new Set(replay.outdatedErrors),
    insideDoubts: new Set(insideDoubts.filter((each) => hasFailed(each) && !replay.recovered.has(each))),
  };
}

function describeFailure(state: RunState, error: unknown, providers: ProviderErrors): FailureFacts<Entry> {
  const { replay } = state;
  const replayed = [...replay.replayedErrors];
  const raised = [...replay.thrown.values()].flat();
  const errors = new Set([...listCauses(error), ...state.unfinished.listErrors()]);
  const ending = [...errors].flatMap((each) => replay.thrown.get(each) ?? []);
  const enclosing = new Set(replayed.flatMap(enclosingCalls));
  const passedOn = ending.filter((each) => hasFailed(each) && !enclosing.has(each.call));
  return {
    isDeferral: isDeferred(error, providers),
    isForced: Boolean(state.findRejection()),
    isTenureError: unwrap(error, providers).some((each) => each instanceof TenureError),
    raised: new Set(raised),
    failed: new Set([...replay.journal.entries.values()].filter(hasFailed)),
    ending: new Set(ending),
    uncaught: listUncaught(replay, ending),
    batches: new Set(raised.filter((each) => enclosing.has(each.call))),
    recovered: new Set(replay.journal.findRecovered({ needsEqualArguments: true }).keys()),
    bare: new Set(replayed.filter((each) => each.bare)),
    replaced: listReplaced(
      state,
      passedOn.some((each) => replay.replayedErrors.has(each)),
    ),
    likeRaised: passedOn.length ? new Set(listAlike(replay, replayed, passedOn)) : undefined,
    // JavaScript does not show whether a call is made in a `catch` block.
    isRaisedAgain: false,
    withoutFallback: new Set(),
  };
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

const enclosingCalls = (each: Entry) => each.inside.split("/");

/** Records the facts for Dropped effect. `asked` tells for each waiting call's id whether it has job scope. */
function noteUnfinished(journal: Journal, uncaught: Set<Entry>, asked: Map<string, boolean | undefined>): void {
  const own = journal.listOwn();
  const succeededAt = new Map(own.filter(hasSucceeded).map((each) => [each.group, each.ended]));
  // A bound error is thrown again, so only the others can take the next attempt to another branch.
  const retried = own.filter(
    (each) => hasFailed(each) && !each.bound && each.ended > (succeededAt.get(each.group) ?? -1),
  );
  for (const entry of own) {
    if (asked.has(entry.call)) {
      entry.asked_token = entry.token;
      entry.job_scope = asked.get(entry.call) ?? false;
    } else if (hasFailed(entry) || entry.outcome === "retry") {
      // An inner call whose error has ended its enclosing call is already marked for a retry.
      entry.uncaught = uncaught.has(entry);
      const before = retried.slice(-FALLBACKS_MAX).filter((each) => entry.uncaught && each.ended < entry.started);
      // If an identical call has succeeded before, only the label can show a later success of the failed one.
      entry.after_errors = before.map((each) => (succeededAt.has(each.group) ? each.label : each.group)).join("/");
    } else continue;
    journal.amend(entry);
  }
}

/** Returns the ids of the calls that followed the error of a call which has since succeeded. */
function findNeedlessFallbacks(journal: Journal): string[] {
  const entries = [...journal.entries.values()];
  const succeeded = new Set(entries.filter(hasSucceeded).flatMap((each) => [each.group, each.label]));
  const needless = entries.filter((each) => each.after_errors.split("/").some((name) => succeeded.has(name)));
  return needless.map((each) => each.call);
}

function hasSucceeded(entry: Entry): boolean {
  return entry.outcome === "result";
}

/**
 * Returns the requests to file. If there are none, notes the withheld ones in the journal.
 * If a result was not stored, the replay after an approval may come to another request, and ask forever. So such an
 * attempt withholds its requests. An uncounted trial replay follows, and files only those that it makes too.
 */
export function chooseRequests({ approvals, replay }: RunState): Action[] {
  const { journal } = replay;
  const requests = [...approvals.requests.values()];
  if (!requests.length || !replay.whyUnreplayable) return requests;
  const repeated = requests.filter((each) => journal.lastPage?.withheld?.includes(callId(each.key)));
  if (!repeated.length) {
    journal.withheld = requests.map((each) => callId(each.key));
    journal.needsSaving = true;
  }
  return repeated;
}

export function explainWithheld({ approvals, replay }: RunState): string {
  const [first] = approvals.requests.values();
  const problem = `nobody was asked to approve ${first?.function}, because a replay may not come to the same request`;
  return `${problem}: ${replay.whyUnreplayable}. Return plain data or a reference, and then retry the occurrence`;
}

/**
 * Effects that happen once across all attempts at an occurrence. See docs/guide/steps-and-effects.md.
 *
 * To *begin* an effect's record asks the cluster for the right to perform it, and returns any earlier outcome instead.
 * A *hold* puts the record in doubt without calling the function. `Attempt` is here one try of the effect, not of the
 * run.
 */

import { isMap, isSet } from "node:util/types";
import { invalid } from "../base/arguments.js";
import { isPlainObject } from "../base/codec/json.js";
import { callId, runKey } from "../base/codec/keys.js";
import { readChanges } from "../base/codec/results.js";
import { quoted } from "../base/descriptions.js";
import {
  ApprovalRejected,
  RecordFailed,
  RecordInProgress,
  RecordUnknown,
  ResultNotKept,
  TenureError,
} from "../base/errors.js";
import { BeginOutcome, OwnerLossPolicy, type Record, RecordState } from "../base/generated/tenure/v1/dedup_pb.js";
import { CallKind, CallNotice, CallState } from "../base/generated/tenure/v1/job_pb.js";
import { warnOnce } from "../base/log.js";
import { throwAsRunEnded } from "../jobs/context.js";
import { mayAwaitApproval } from "../session/records/evidence.js";
import { RequestLog } from "../session/records/observed-requests.js";
import { ANSWER_MS, Attempt, type Begun, type Policy, replay } from "../session/records/records.js";
import type { Approval } from "./approvals.js";
import type { Call, RunUserCode } from "./calls.js";
import { chooseKey, decideLookup, decideMerge, INPUTS_MAX, isEarlierDoubt, mayRepeatDoubt } from "./decisions.js";
import { explainFallback, explainUnknownChanges, REPEATED_TOOL } from "./explanations.js";
import { type EffectCall, type Lookup, show } from "./facts.js";
import { checkInputs, holdAttempt, holdPath } from "./holds.js";
import { JournaledCall } from "./journaled-calls.js";
import { holdUnlessAccepted } from "./omitted-changes.js";
import { explainNotKept } from "./oversized.js";
import type { Admission } from "./path.js";
import { conflictError, type RunState } from "./state.js";

/** The wait for another attempt is split, so that the end of the run is noticed without abandoning a request. */
const WAIT_MS = 2000;

interface Rules<T> {
  policy: Policy;
  lookup?: (() => T | null | undefined | PromiseLike<T | null | undefined>) | undefined;
  approval?: Approval | undefined;
  /** A hold that the caller has already decided on. */
  admission?: Admission;
  /** The fingerprint of the arguments, if a key identifies the effect. */
  arguments: string;
  keyDefinition: string;
  keyFor?: EffectCall["keyFor"];
  /** As `Placement.arguments`. */
  digests?: string;
  hasJobScope?: boolean;
}

export async function performEffect<T>(state: RunState, call: Call<T>, suffix: string, rules: Rules<T>): Promise<T> {
  const { facts, scope } = state;
  let key = runKey(state.context.message, suffix);
  const journaled = new JournaledCall(state, call, key);
  if (rules.digests && !rules.keyDefinition) {
    journaled.takeKey = () => {
      key = chooseKey(facts, { key, inside: scope.inside });
      facts.taken.add(callId(key));
      return key;
    };
  }
  state.unfinished.open.set(journaled.location, { ...call.description, key });
  try {
    await journaled.enter();
    return await state.watch(call, CallKind.EFFECT, key, journaled, (runUserCode) =>
      new Effect(state, call, rules, key, journaled, runUserCode).run(),
    );
  } catch (error) {
    // The next identical call is another try of this one.
    if (!(error instanceof ResultNotKept)) facts.taken.delete(callId(key));
    throw error;
  } finally {
    state.unfinished.open.delete(journaled.location);
  }
}

/** One call of an effect. It gathers the facts for decisions.ts, and does the I/O. */
class Effect<T> {
  readonly #effect: EffectCall & { hasJobScope: boolean; inputs: string };

  constructor(
    private readonly state: RunState,
    private readonly call: Call<T>,
    private readonly rules: Rules<T>,
    private readonly key: string,
    private readonly journaled: JournaledCall,
    private readonly runUserCode: RunUserCode,
  ) {
    this.#effect = {
      name: call.description.name,
      detail: call.description.detail,
      key,
      inside: state.scope.inside,
      keyDefinition: rules.keyDefinition,
      keyFor: rules.keyFor,
      digests: rules.digests ?? "",
      inputs: call.inputs?.placed ?? "",
      isRetry: journaled.location.isRetry,
      hasJobScope: rules.hasJobScope ?? false,
    };
  }

  /** Returns the effect's result, and notes what its outcome means for the attempt's other calls. */
  async run(): Promise<T> {
    const { state, key } = this;
    this.#checkCall();
    // A running effect counts as uncertain, so that a loop stops if its tool returns without awaiting the effect.
    const running = { error: `${quoted(this.call.name)} still runs`, inside: this.#effect.inside };
    state.uncertainEffects.set(key, running);
    try {
      const value = await this.#replayOrPerform();
      state.facts.finishedEffects.add(key);
      this.journaled.bindEarlierErrors();
      return value;
    } catch (error) {
      // The handler may catch a person's rejection and start a fallback. As the call's own error, the rejection goes
      // into the journal, so later attempts take the same branch. A request that has only expired has no actor.
      const isRejectedByPerson = error instanceof ApprovalRejected && error.facts.actor;
      if (isRejectedByPerson && !this.state.hasStoppedEffects) this.journaled.ownErrors.add(error);
      throw error;
    } finally {
      const hasOnlyRunningMark = state.uncertainEffects.get(key) === running; // `#perform` replaces it after a real doubt.
      if (hasOnlyRunningMark) state.uncertainEffects.delete(key);
    }
  }

  /** Throws if the effect cannot be called in this place. */
  #checkCall(): void {
    const { state, call, key } = this;
    const { inside } = this.#effect;
    const name = quoted(call.name);
    if (inside.some((id) => state.abandoned.has(id))) {
      throw invalid("fn", `effect ${name} has not started, because its tool has already failed`);
    }
    if (inside.includes(callId(key))) {
      throw invalid("key", `effect ${name} calls itself, and would wait forever. Give the calls other keys`);
    }
    const hasKey = this.rules.keyDefinition !== "";
    state.checkSameCallee(call, key, hasKey);
  }

  /** Takes the call through the checks that can reject, delay or hold it, and then to its record. */
  async #replayOrPerform(): Promise<T> {
    const { key, rules } = this;
    const { context, facts, path, approvals, handOver } = this.state;
    handOver.isExpected = true;
    if (rules.approval) approvals.throwIfRejected(this.#effect, rules.approval);
    const elsewhere = await this.#findInJob();
    if (elsewhere) return this.#replay(elsewhere);

    this.#throwIfStopped();
    // Another try replaces the digests of the last one, unless the cluster keeps those.
    if (facts.isUnknown(callId(key))) await this.#compareInputs(facts.effects.get(key));
    if (this.#isNewWork) await handOver.admitEffect(this.call, this.journaled);
    // Ask before the record is begun, so that a crash cannot leave in doubt what was never approved.
    const mayWait = rules.approval || approvals.requests.size;
    if (mayWait && (await path.isNotDone(key))) {
      const waits = await this.#mustAwaitApproval({ isAfterRequest: true });
      if (waits) await this.#awaitApproval();
    }

    // Read this before waiting: an approval that another call requests from now on does not delay this effect.
    const isAfterRequest = approvals.requests.size > 0;
    const admission = rules.admission ?? (await path.admit(this.#effect));
    if (admission.hold) admission.hold += this.#explainDifference(facts.effects.get(admission.standsFor ?? ""));
    if (admission.holdsPath && admission.hold) throw await holdPath(this.state, this.#effect, admission.hold);
    const begin = () => this.#beginAndEnd(admission, isAfterRequest);
    // A completed effect is only read, so a shutdown or a hand-over need not wait for it.
    if (facts.effects.get(key)?.state === RecordState.COMPLETED) return begin();
    if (!admission.hold && this.journaled.changes) await this.journaled.changes.catchUp();
    // A shutdown may have begun during the waits above. The hand-over then goes before a hold, because the effect that
    // was not reached may belong to a task that only waits for the hand-over.
    if (this.#isNewWork) await handOver.admitEffect(this.call, this.journaled);
    return context.effects.during({ id: callId(key), mayRepeat: rules.policy.repeat }, begin);
  }

  /** Names the inputs in which this call differs from an earlier one of its function. */
  #explainDifference(earlier: Record | undefined): string {
    const { inputs, name } = this.call;
    if (!inputs || earlier?.name !== name || !earlier.placement?.arguments) return "";
    const { placement } = earlier;
    const other = new Set([...inputs.listOtherArguments(placement.arguments), ...inputs.listOther({}, placement)]);
    return other.size ? `. The two calls differ in ${[...other].slice(0, INPUTS_MAX).join(", ")}` : "";
  }

  get #isNewWork(): boolean {
    return !this.state.facts.hasOutcome(this.key);
  }

  /** Begins the record. Replays its answer if it has one, and otherwise holds or performs the effect. */
  async #beginAndEnd({ hold, standsFor }: Admission, isAfterRequest: boolean): Promise<T> {
    const { key } = this;
    const { context, facts, replay } = this.state;
    const earlier = facts.effects.get(key);
    const isStored = earlier?.state === RecordState.COMPLETED;
    replay.journal.noteEffect(callId(key));
    // The journal is saved first, so that a replay after a crash takes the branch that has led to this effect.
    if (!hold && !isStored) await replay.save();
    const begun = await (isStored
      ? replay.order.pauseDuring(this.#readCompleted(earlier))
      : this.#begin({ standsFor }));
    if (isStored) this.journaled.noteStored(earlier.endedMs, earlier.endedRevision);
    if (begun.outcome !== BeginOutcome.NEW || !begun.record) return this.#replay(begun);

    const attempt = new Attempt(context.session, context.log, { key, attempt: begun.record.attempt }, this.call.name);
    replay.hasTriedEffect = true;
    attempt.name = begun.record.name;
    if (hold) return holdAttempt(this.state, attempt, hold);
    attempt.mayAwaitApproval = mayAwaitApproval(earlier);
    attempt.attach = (result) => this.journaled.attachChanges(result);
    const { record } = begun;
    this.journaled.omitted.recordedInputs = record.placement?.inputs ?? "";
    const value = await context.durations
      .measure(this.call.name, () => this.#start(attempt, record, isAfterRequest))
      .finally(() => {
        this.journaled.isUnknown = attempt.isUncertain;
      });
    if (attempt.whyNotKept)
      replay.noteUnreplayable(`the result of ${show(this.#effect)} is not stored (${attempt.whyNotKept})`);
    return value;
  }

  /** Holds the occurrence if the record, or the `changes` beside its result, are those of a call with other inputs. */
  async #compareInputs(record: Record | undefined, changes = ""): Promise<void> {
    const other = this.journaled.omitted.listOtherInputs(changes, record?.placement);
    if (other.length) await checkInputs(this.state, this.#effect, other, { inputs: this.call.inputs });
  }

  /**
   * Returns another occurrence's outcome of an effect with job scope, if there is one. Checking that early avoids an
   * approval request or a hold for work that is already done.
   */
  async #findInJob(): Promise<Begun | undefined> {
    const { context, path } = this.state;
    const mayNeedAPerson = this.rules.approval || context.message.hasEffects;
    const shouldPeek = this.#effect.hasJobScope && mayNeedAPerson && (await path.isNotDone(this.key));
    if (!shouldPeek) return undefined;
    try {
      return await this.#begin({ peek: true });
    } catch (error) {
      if (error instanceof TenureError && error.reason === "RECORD_NOT_FOUND") return undefined;
      throw error;
    }
  }

  /** Keeps a new effect from starting if the handler may have taken unfinished work for a failure. */
  #throwIfStopped(): void {
    const { state, call } = this;
    if (this.#isNewWork && state.unfinished.size) this.#throwIfFallback();
    state.unfinished.noteEffect(this.journaled.location);
    if (!this.#isNewWork) return;
    if (mayRepeatDoubt(state.facts, this.#effect)) {
      state.stopEffects(`a call of ${call.name} is in doubt, and without a key the next may be the same work`);
    }
    state.throwIfStopped(show(this.#effect));
  }

  /** Throws the error of an unfinished call again if this effect may be its fallback. */
  #throwIfFallback(): void {
    const { approvals, unfinished, context } = this.state;
    const running = this.#effect.inside.findLast((id) => approvals.hasBegun([id]));
    const replaced = unfinished.findReplaced(this.#effect, this.journaled.location, this.call.shown?.site, running);
    if (!replaced) return;
    const warning = quoted(explainFallback(this.#effect, replaced));
    warnOnce(context.log, `fallback ${this.call.name} ${replaced.name}`, warning);
    throw replaced.error;
  }

  /** Returns whether this call's approval, or that of another call, keeps the effect from starting. */
  #mustAwaitApproval({ isAfterRequest }: { isAfterRequest: boolean }): Promise<boolean> {
    const { approval } = this.rules;
    const watched = approval && { ...approval, isNeeded: () => this.runUserCode(approval.isNeeded) };
    return this.state.approvals.mustWait(this.#effect, watched, isAfterRequest);
  }

  /** Ends the attempt. A later one continues after the verdict. */
  #awaitApproval(): Promise<never> {
    this.journaled.bindEarlierErrors();
    return this.state.approvals.wait(this.#effect);
  }

  /** Returns the outcome of an effect that an earlier attempt has completed, without a commit if possible. */
  async #readCompleted(record: Record): Promise<Begun> {
    const { context, path } = this.state;
    // If a deploy has given the effect job scope, beginning the record stores that.
    const gainsJobScope = this.#effect.hasJobScope && !record.placement?.jobScope;
    if (gainsJobScope || !path.effectScan.covers(this.key)) return this.#begin();
    context.throwIfEnded();
    const { result } = await path.effectScan.get(this.key);
    if (!result) return this.#begin();
    return { outcome: BeginOutcome.COMPLETED, record: { ...record, result } };
  }

  /** Begins the record. If another attempt still runs the effect, waits for its outcome. */
  async #begin({ standsFor = "", peek = false } = {}): Promise<Begun> {
    const { key } = this;
    const { context, facts, path } = this.state;
    const request = {
      key,
      peek,
      // A hold must end in doubt even if this process dies, whatever the effect's own policy is.
      ownerLoss: this.rules.policy.repeat && !standsFor ? OwnerLossPolicy.RETRY : OwnerLossPolicy.UNKNOWN,
      waitMs: BigInt(WAIT_MS),
      ...this.call.description,
      placement: path.place(this.#effect, standsFor),
    };
    const options = { timeoutMs: WAIT_MS + ANSWER_MS, startsWork: !peek && !standsFor };
    try {
      for (;;) {
        context.throwIfEnded();
        const begun = await context.session.call("beginRecord", request, options);
        if (begun.outcome !== BeginOutcome.IN_PROGRESS) return begun;
      }
    } catch (error) {
      if (!(error instanceof RecordInProgress)) throwAsRunEnded(error);
      this.journaled.ownErrors.add(error); // Another occurrence has the effect. The handler may catch this and succeed.
      facts.noteNotBegun(key);
      throw error;
    }
  }

  /** Performs the effect, unless a lookup finds it or a check at the last moment stops it. */
  async #start(attempt: Attempt, record: Record, isAfterRequest: boolean): Promise<T> {
    const { state, call, key, rules } = this;
    const { context, facts } = state;
    const { message } = context;
    const giveUp = async (error: unknown): Promise<never> => {
      await attempt.fail("the caller gave up before it began", "notDone");
      throw error;
    };
    state.effectArguments.set(key, [rules.arguments, this.#effect.inputs]);

    // After a restore from a backup, even an effect with a new record may have happened.
    const mayHaveHappened = rules.policy.repeat && (attempt.id.attempt > 1 || message.restored);
    if (mayHaveHappened) await this.#continueFirstTry(record).catch(giveUp);
    const found = mayHaveHappened ? await this.#lookUp(attempt.id.attempt).catch(giveUp) : undefined;
    const { action } = decideLookup(facts, this.#effect, classifyLookup(found), attempt.id.attempt);
    if (action === "hold") return holdAttempt(this.state, attempt, this.#explainUnclearLookup(found));
    if (action === "replay") {
      await this.#checkUnknownChanges().catch(giveUp);
      return this.#keepFound(attempt, found as T);
    }

    attempt.untried = !mayHaveHappened || rules.lookup !== undefined;
    // `#replayOrPerform` checks the approval only for an effect that has certainly not happened.
    // This covers the others.
    const waits = await this.#mustAwaitApproval({ isAfterRequest }).catch(giveUp);
    try {
      call.check?.();
      context.throwIfEnded(); // the process may have been frozen while it waited
    } catch (error) {
      return giveUp(error);
    }
    if (waits) await attempt.fail("the run waits for an approval", "notDone").then(() => this.#awaitApproval());
    return this.#perform(attempt);
  }

  /** Takes the idempotency key of the first try that may have happened, if that try had the same inputs. */
  async #continueFirstTry(record: Record): Promise<void> {
    await this.#compareInputs(record);
    const suffixLength = this.key.length - this.state.context.message.idempotencyKey.length;
    if (record.firstKey) this.journaled.firstOccurrence = record.firstKey.slice(0, -suffixLength);
  }

  /** Completes the record with the result of an earlier try, which the lookup has found. */
  #keepFound(attempt: Attempt, found: T): Promise<T> {
    this.state.facts.noteReplay(this.key);
    this.state.replay.hasNewEffect = true;
    return attempt.keep(found, this.rules.policy);
  }

  /** A result from a person or a lookup lacks the function's changes to a loop's state, unless the lookup makes them. */
  async #checkUnknownChanges(): Promise<void> {
    const { state, journaled } = this;
    if (!journaled.changes || journaled.changes.hasChanges) return;
    journaled.omitted.reportUnknown();
    // A step around the effect makes its own changes. Job scope is the author's word that the result is enough.
    if (!journaled.isWholeTool || (this.#effect.hasJobScope && !state.facts.effects.has(this.key))) return;
    await holdUnlessAccepted(state, this.#effect, explainUnknownChanges(this.call.name));
  }

  #explainUnclearLookup(found: unknown): string {
    const answer = found === false ? "false" : "an empty collection";
    const problem = `the lookup of ${show(this.#effect)} has returned ${answer}`;
    const remedy = "Return its result, or undefined if it has not happened";
    return `${problem}, which does not say whether the effect has happened. ${remedy}`;
  }

  /** Asks the effect's `inDoubt` function, if it has one, for the result of an earlier try. */
  async #lookUp(number: number): Promise<T | null | undefined> {
    const { state, key } = this;
    const { lookup } = this.rules;
    if (!lookup) return undefined;
    // Each lookup encloses its own steps. Otherwise it would replay the answer from before the last try.
    const look = () => this.journaled.invoke(() => state.enter(`${key}/lookup/${number}`, lookup));
    return await state.context.seenStops.call(() => this.runUserCode(() => new RequestLog().observe(look)));
  }

  /** Calls the effect's function, records its outcome, and notes a doubt that it leaves. */
  async #perform(attempt: Attempt): Promise<T> {
    const { state, call, key, journaled } = this;
    const invoke = async () => {
      const act = () => state.approvals.enclose(this.#effect, attempt.requests, () => journaled.invoke(call.work));
      const value = await state.context.seenStops.call(act);
      state.unfinished.throwIfAny(key, { countsDoubts: true }); // A stored result would hide how those have ended.
      return value;
    };
    // The effect has happened, so its result is kept even if the journal cannot be saved.
    const noteBypassed = () => state.replay.saveBypassed(callId(key)).catch(() => {});
    const work = state.facts.covered.has(callId(key)) ? () => invoke().finally(noteBypassed) : invoke;
    try {
      const value = await this.runUserCode(() => attempt.perform(work, this.rules.policy));
      state.replay.hasNewEffect = true;
      return value;
    } catch (error) {
      if (attempt.isUncertain) state.uncertainEffects.set(key, { error, inside: this.#effect.inside });
      throw error;
    } finally {
      journaled.isInDoubt = attempt.isInDoubt;
      if (attempt.isInDoubt) state.facts.doubts.set(key, this.#effect);
    }
  }

  /** Returns the record's stored result, or throws its failure or its doubt. */
  async #replay(begun: Begun): Promise<T> {
    const { state, call, key } = this;
    const { callLog } = state.context;
    state.facts.noteReplay(key);
    state.observer.hasReplayed = true;
    state.observer.hasReplayedPoll = false;
    if (call.shown) callLog.current.state = CallState.REUSED;
    let result: T;
    try {
      result = replay(key, begun) as T;
    } catch (error) {
      if (error instanceof RecordFailed) await this.#compareInputs(begun.record);
      if (error instanceof ResultNotKept) throw explainNotKept(error, this.#effect);
      if (error instanceof RecordUnknown && isEarlierDoubt(state.facts, this.#effect)) {
        state.stopEffects(`the effect ${show(this.#effect)} is in doubt`);
      }
      throw error;
    }
    const isSettledByOperator = begun.record?.resolved;
    // A doubt may be settled while the handler tries again. The cluster then starts another attempt, which decides.
    const isRetry = isSettledByOperator && state.facts.doubts.has(key) && !state.facts.finishedEffects.has(key);
    const isRepeat = state.effectArguments.has(key) && !isRetry;
    const merge = decideMerge(state.facts, this.#effect, { wasCalled: isRepeat });
    if (merge.action === "hold") throw await holdPath(state, this.#effect, merge.why, "merge");
    this.#compareWithFirstCall({ isRepeat });

    const parent = this.#effect.inside.at(-1);
    if (parent && isSettledByOperator) state.aroundSettled.add(parent);
    const changes = readChanges(begun.record?.result);
    // An operator may have given this call the result of another one.
    await this.#compareInputs(begun.record, isSettledByOperator ? "" : changes);
    if (!changes && isSettledByOperator) {
      state.facts.noteSettled(key);
      await this.#checkUnknownChanges();
    }
    this.journaled.loadChanges(changes);
    return result;
  }

  /** Within this attempt, a second call with other arguments is a conflict, and an identical one is merged. */
  #compareWithFirstCall({ isRepeat }: { isRepeat: boolean }): void {
    const { state, call, key, rules } = this;
    const first = state.effectArguments.get(key);
    if (first === undefined) state.effectArguments.set(key, [rules.arguments, this.#effect.inputs]);
    else if (first[0] !== rules.arguments && !call.inputs?.differsOnlyAsAllowed(first[1])) {
      const remedy = `Add what tells the calls apart to the key. ${REPEATED_TOOL}`;
      throw conflictError(call, "one key and different arguments", remedy);
    } else if (rules.digests && isRepeat) state.notices.add(CallNotice.MERGED, this.#effect);
  }
}

function classifyLookup(found: unknown): Lookup {
  if (found === undefined || found === null) return "not_found";
  return found === false || isEmptyCollection(found) ? "unclear" : "found";
}

function isEmptyCollection(value: unknown): boolean {
  if (isSet(value) || isMap(value)) return value.size === 0;
  if (Array.isArray(value)) return value.length === 0;
  return isPlainObject(value) && Object.keys(value).length === 0;
}

/** Effects that happen once across all attempts at an occurrence. See docs/reference/steps-and-effects.md. */

import { isMap, isSet } from "node:util/types";
import { invalid } from "../base/arguments.js";
import { isPlainObject } from "../base/codec/json.js";
import { callId, runKey } from "../base/codec/keys.js";
import { readChanges } from "../base/codec/results.js";
import { quoted } from "../base/descriptions.js";
import { ApprovalRejected, RecordInProgress, RecordUnknown, TenureError } from "../base/errors.js";
import {
  BeginOutcome,
  type BeginRecordResponse,
  OwnerLossPolicy,
  RecordState,
} from "../base/generated/tenure/v1/dedup_pb.js";
import { CallKind, CallNotice, CallState } from "../base/generated/tenure/v1/job_pb.js";
import { warnOnce } from "../base/log.js";
import { effectsNotEnabled, supports } from "../session/older-sidecars.js";
import { RequestLog } from "../session/records/observed-requests.js";
import { ANSWER_MS, Attempt, type Policy, replay } from "../session/records/records.js";
import type { Approval } from "./approvals.js";
import type { Call, Own } from "./calls.js";
import { throwAsRunEnded } from "./context.js";
import { holdPath } from "./holds.js";
import { type Admission, type Effect, holdError, show } from "./path.js";
import type { RunState } from "./state.js";
import { Turn } from "./turns.js";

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
  /** As `Placement.arguments`. */
  digests?: string;
  hasJobScope?: boolean;
}

export async function performEffect<T>(state: RunState, call: Call<T>, suffix: string, rules: Rules<T>): Promise<T> {
  const key = runKey(state.context.message, suffix);
  const turn = new Turn(state, call, key);
  await turn.enter();
  return state.watch(call, CallKind.EFFECT, key, turn, (own) =>
    new EffectCall(state, call, rules, key, turn, own).run(),
  );
}

class EffectCall<T> {
  readonly #effect: Effect & { hasJobScope: boolean };

  constructor(
    private readonly state: RunState,
    private readonly call: Call<T>,
    private readonly rules: Rules<T>,
    private readonly key: string,
    private readonly turn: Turn,
    private readonly own: Own,
  ) {
    this.#effect = {
      ...call.description,
      key,
      decorated: call.decorated,
      inside: state.scope.inside,
      keyDefinition: rules.keyDefinition,
      digests: rules.digests ?? "",
      isRetry: turn.trail.isRetry,
      hasJobScope: rules.hasJobScope ?? false,
    };
  }

  async run(): Promise<T> {
    const { state, key } = this;
    this.#checkCall();
    const running = { error: `${quoted(this.call.name)} still runs`, inside: this.#effect.inside };
    state.doubts.set(key, running);
    try {
      const value = await this.#replayOrPerform();
      state.finished.add(key);
      this.turn.bindEarlierErrors();
      return value;
    } catch (error) {
      // A fallback may rest on a person's rejection, even if a replay comes with other arguments.
      const isDecision = error instanceof ApprovalRejected && error.facts.actor;
      if (isDecision && !this.state.hasStoppedEffects) this.turn.ownErrors.add(error);
      throw error;
    } finally {
      if (state.doubts.get(key) === running) state.doubts.delete(key);
    }
  }

  #checkCall(): void {
    const { state, call, key } = this;
    const { message } = state.context;
    const { inside, hasJobScope } = this.#effect;
    const name = quoted(call.name);
    if (inside.some((id) => state.abandoned.has(id))) {
      throw invalid("fn", `effect ${name} has not started, because its tool has already failed`);
    }
    const feature = hasJobScope ? "jobScope" : "paths";
    if (call.decorated && !supports(message, feature)) throw effectsNotEnabled(name, message.featureLevel, feature);
    if (inside.includes(callId(key))) {
      throw invalid("key", `effect ${name} calls itself, and would wait forever. Give the calls other keys`);
    }
    state.claim(call, key, this.rules.keyDefinition !== "");
  }

  async #replayOrPerform(): Promise<T> {
    const { key, rules } = this;
    const { context, path, approvals, handOver } = this.state;
    handOver.isExpected ||= this.call.decorated;
    if (rules.approval) approvals.throwIfRejected(this.#effect, rules.approval);
    await this.#compareArguments();
    const elsewhere = await this.#findInJob();
    if (elsewhere) return this.#replay(elsewhere);
    this.#throwIfStopped();
    if (this.#isNewWork) await handOver.admit(this.call, this.turn);
    // Ask before the record is begun, so that a crash cannot leave in doubt what was never approved.
    const mayWait = rules.approval || approvals.requests.size;
    if (mayWait && (await path.isNew(key)) && (await this.#mustWait(true))) await this.#wait();
    const isLate = approvals.requests.size > 0; // An effect that has come this far before a request may continue.
    const admission = rules.admission ?? (await path.admit(this.#effect));
    const begin = () => this.#beginAndEnd(admission, isLate);
    if (path.findRecord(key)?.state === RecordState.COMPLETED) return begin();
    if (!admission.hold && this.turn.changes) await this.turn.changes.catchUp();
    // The replica may have begun to stop since. A hold may then be about a call that only waits for the hand-over.
    if (this.#isNewWork) await handOver.admit(this.call, this.turn);
    return context.effects.during(
      { id: callId(key), isProtected: path.applies, mayRepeat: rules.policy.repeat },
      begin,
    );
  }

  get #isNewWork(): boolean {
    const { state, key } = this;
    const earlier = state.path.findRecord(key);
    return (!earlier || earlier.state === RecordState.RETRYABLE) && !state.inDoubt.has(key) && !state.finished.has(key);
  }

  async #beginAndEnd({ hold, standsFor }: Admission, isLate: boolean): Promise<T> {
    const { key } = this;
    const { context, path, replay } = this.state;
    const earlier = path.findRecord(key);
    const isStored = earlier?.state === RecordState.COMPLETED;
    replay.journal.noteEffect(callId(key));
    if (!hold && !isStored) await replay.save();
    const begun = await (isStored ? replay.order.loading(this.#begin()) : this.#begin(standsFor));
    if (isStored) this.turn.noteStored(earlier.endedMs, earlier.endedRevision);
    if (begun.outcome !== BeginOutcome.NEW || !begun.record) return this.#replay(begun);
    const attempt = new Attempt(context.session, context.log, { key, attempt: begun.record.attempt });
    if (hold) return this.#hold(attempt, hold);
    attempt.attach = (result) => this.turn.changes?.attachTo(result) ?? result;
    const value = await this.#start(attempt, isLate);
    if (attempt.whyNotKept)
      replay.noteUnreplayable(`the result of ${show(this.#effect)} is not stored (${attempt.whyNotKept})`);
    return value;
  }

  async #compareArguments(): Promise<void> {
    const { state, key, turn } = this;
    if (!state.path.hasOtherArguments(this.#effect)) return;
    const cause = state.path.whyArgumentsMatter(key, state.replay.journal.followsOtherStep(turn.entry, turn.trail));
    const problem = `the effect ${show(this.#effect)} is now called with other arguments than when it happened`;
    if (cause) throw await holdPath(state, this.#effect, `${cause}, and ${problem}`);
    state.path.withOtherArguments.add(callId(key));
    state.notices.add(CallNotice.OTHER_ARGUMENTS, this.#effect);
  }

  /** Returns the outcome that another occurrence has, before this one would ask a person or be held for it. */
  async #findInJob(): Promise<BeginRecordResponse | undefined> {
    const { context, path } = this.state;
    const mayNeedAPerson = this.rules.approval || context.message.hasEffects;
    if (!this.#effect.hasJobScope || !mayNeedAPerson || !(await path.isNew(this.key))) return undefined;
    try {
      return await this.#begin("", true);
    } catch (error) {
      if (error instanceof TenureError && error.reason === "RECORD_NOT_FOUND") return undefined;
      throw error;
    }
  }

  /** Keeps a new effect from starting if the handler may have taken a doubt for a failure. */
  #throwIfStopped(): void {
    const { state, call } = this;
    if (!this.#isNewWork) return;
    if (
      call.isWrapped &&
      !this.rules.keyDefinition &&
      [...state.inDoubt.values()].some((each) => this.#mayRetry(each))
    ) {
      state.stopEffects(`a call of ${call.name} is in doubt, and without a key the next may be the same work`);
    }
    state.throwIfStopped(show(this.#effect));
  }

  /** Returns whether this call may be a retry loop's next try of a doubt, as opposed to a batch's next item. */
  #mayRetry(doubt: Effect): boolean {
    const own = this.#effect.digests.split(".").slice(0, -1); // The last digest is that of `this`.
    const sharesArgument = own.some((each) => doubt.digests.includes(each));
    return doubt.name === this.#effect.name && (sharesArgument || this.state.hasRepeatedStepSinceDoubt);
  }

  #mustWait(isLate: boolean): Promise<boolean> {
    const { approval } = this.rules;
    const watched = approval && { ...approval, isNeeded: () => this.own(approval.isNeeded) };
    return this.state.approvals.mustWait(this.#effect, watched, isLate);
  }

  #wait(): Promise<never> {
    this.turn.bindEarlierErrors();
    return this.state.approvals.wait(this.#effect);
  }

  /** Begins the record. If another attempt still runs the effect, waits for its outcome. */
  async #begin(standsFor = "", peek = false): Promise<BeginRecordResponse> {
    const { context, path } = this.state;
    const { session, message } = context;
    const { key, decorated, keyDefinition, inside, digests, hasJobScope } = this.#effect;
    const placement = {
      // A later attempt repeats a step that was not stored, so it must reach this effect, whatever its form or key.
      ...(path.stepNotStored ? { decorated: true } : { decorated, keyDefinition }),
      ...(supports(message, "journal") && { arguments: digests, afterLoss: path.stepNotStored, jobScope: hasJobScope }),
      inside: inside.join("/"),
      standsFor,
    };
    const request = {
      key,
      peek,
      ownerLoss: this.rules.policy.repeat && !standsFor ? OwnerLossPolicy.RETRY : OwnerLossPolicy.UNKNOWN,
      waitMs: BigInt(WAIT_MS),
      ...(supports(message, "effectNames") && this.call.description),
      ...(supports(message, "paths") && { placement }),
    };
    const options = { timeoutMs: WAIT_MS + ANSWER_MS, startsWork: !peek && !standsFor };
    try {
      for (;;) {
        context.throwIfEnded();
        const begun = await session.call("beginRecord", request, options);
        if (begun.outcome !== BeginOutcome.IN_PROGRESS) return begun;
      }
    } catch (error) {
      if (!(error instanceof RecordInProgress)) throwAsRunEnded(error);
      this.turn.ownErrors.add(error); // This is the call's answer, so the handler may skip the item.
      path.noteNotBegun(key);
      throw error;
    }
  }

  async #hold(attempt: Attempt, why: string): Promise<never> {
    await attempt.fail(why, "held");
    this.state.stopEffects(why);
    throw holdError(why);
  }

  /** Performs the effect, unless a lookup finds it or a check at the last moment stops it. */
  async #start(attempt: Attempt, isLate: boolean): Promise<T> {
    const { state, call, key, rules } = this;
    const { context, path } = state;
    const { message } = context;
    const giveUp = async (error: unknown): Promise<never> => {
      await attempt.fail("the caller gave up before it began", "notDone");
      throw error;
    };
    if (message.hasEffects && attempt.id.attempt === 1 && !path.applies) {
      const risk = `run.once(${quoted(call.name)}) is new in a later attempt, and repeats an effect if the code has changed`;
      warnOnce(context.log, `new ${call.name}`, `${risk}. A function wrapped in effect() is held in that case`);
    }
    state.arguments.set(key, rules.arguments);
    const mayHaveHappened = rules.policy.repeat && (attempt.id.attempt > 1 || message.restored);
    const found = mayHaveHappened ? await this.#lookUp(attempt.id.attempt).catch(giveUp) : undefined;
    if (call.decorated && isNoAnswer(found)) {
      const problem = `the lookup of ${show(this.#effect)} has returned ${found === false ? found : "an empty collection"}`;
      const remedy = "Return its result, or undefined if it has not happened";
      return this.#hold(attempt, `${problem}, which does not say whether the effect has happened. ${remedy}`);
    }
    if (found !== undefined && found !== null) {
      path.replayed.add(callId(key));
      state.replay.hasNewEffect = true;
      this.turn.changes?.notice(); // What the earlier try had changed is unknown.
      return attempt.keep(found, rules.policy);
    }
    attempt.untried = supports(message, "paths") && (!mayHaveHappened || rules.lookup !== undefined);
    const waits = await this.#mustWait(isLate).catch(giveUp);
    try {
      call.check?.();
      context.throwIfEnded(); // the process may have been frozen while it waited
    } catch (error) {
      return giveUp(error);
    }
    if (waits) await attempt.fail("the run waits for an approval", "notDone").then(() => this.#wait());
    return this.#perform(attempt);
  }

  /** Returns the result of an earlier try, or nothing if the effect has not happened. */
  async #lookUp(number: number): Promise<T | null | undefined> {
    const { state, key } = this;
    const { lookup } = this.rules;
    if (!lookup) return undefined;
    // Each lookup encloses its own steps. Otherwise it would replay the answer from before the last try.
    const look = () => this.turn.invoke(() => state.enter(`${key}/lookup/${number}`, lookup));
    const found = await this.own(() => new RequestLog().observe(look));
    // If a person has answered for the last try, asking again would never end.
    const earlier = state.path.findRecord(key);
    const wasSettled = earlier?.resolved && earlier.attempt === number - 1;
    return wasSettled && isNoAnswer(found) ? undefined : found;
  }

  async #perform(attempt: Attempt): Promise<T> {
    const { state, call, key, turn } = this;
    const work = () => state.approvals.enclose(this.#effect, attempt.requests, () => turn.invoke(call.work));
    try {
      const value = await this.own(() => attempt.perform(work, this.rules.policy));
      if (attempt.returnedFailure) state.context.callLog.current.fail(attempt.returnedFailure);
      else state.replay.hasNewEffect = true;
      return value;
    } catch (error) {
      if (attempt.isUncertain) state.doubts.set(key, { error, inside: this.#effect.inside });
      throw error;
    } finally {
      turn.isInDoubt = attempt.isInDoubt;
      if (attempt.isInDoubt) state.inDoubt.set(key, this.#effect);
    }
  }

  async #replay(begun: BeginRecordResponse): Promise<T> {
    const { state, call, key, rules } = this;
    const { message, callLog } = state.context;
    state.path.replayed.add(callId(key));
    state.observer.hasReplayed = true;
    if (call.shown) callLog.current.state = CallState.REUSED;
    let result: T;
    try {
      result = replay(key, begun) as T;
    } catch (error) {
      // An undisturbed run never gets the doubt of an earlier attempt, and a handler that catches it may turn to a
      // fallback. After a restore, each new effect is put in doubt anyway, and a person can settle them together.
      const isEarlierDoubt = error instanceof RecordUnknown && !state.inDoubt.has(key) && !message.restored;
      if (call.decorated && isEarlierDoubt) state.stopEffects(`the effect ${show(this.#effect)} is in doubt`);
      throw error;
    }
    const recorded = rules.hasJobScope && begun.record?.placement?.arguments;
    if (recorded && recorded !== rules.digests) state.notices.add(CallNotice.OTHER_ARGUMENTS, this.#effect);
    const first = state.arguments.get(key);
    if (first === undefined) state.arguments.set(key, rules.arguments);
    else if (first !== rules.arguments) {
      state.conflict(call, "one key and different arguments", "Add what tells the calls apart to the key");
    } else if (call.isWrapped) state.notices.add(CallNotice.MERGED, this.#effect);
    const parent = this.#effect.inside.at(-1);
    if (parent && begun.record?.resolved) state.aroundSettled.add(parent);
    const changes = readChanges(begun.record?.result);
    if (!changes && begun.record?.resolved) this.turn.changes?.notice(); // An operator supplies only the result.
    await this.turn.changes?.load(changes);
    return result;
  }
}

/** Returns whether a lookup's value may mean either "not found" or the effect's result. */
function isNoAnswer(found: unknown): boolean {
  if (isSet(found) || isMap(found)) return found.size === 0;
  if (Array.isArray(found)) return found.length === 0;
  return found === false || (isPlainObject(found) && Object.keys(found).length === 0);
}

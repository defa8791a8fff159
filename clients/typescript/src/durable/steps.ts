/**
 * Steps: work that is expensive but safe to repeat, and whose result later attempts reuse.
 * See docs/guide/steps-and-effects.md.
 *
 * A `JournaledCall` takes the call through the journal (journaled-calls.ts). Identical calls are numbered.
 */

import { callId, runKey, stepSuffix } from "../base/codec/keys.js";
import { readChanges, readResult, storeResult } from "../base/codec/results.js";
import { errorText, NOT_STORED_BYTES_MAX, quoted, shorten } from "../base/descriptions.js";
import { RecordUnknown, RunEnded } from "../base/errors.js";
import { CallKind, CallState } from "../base/generated/tenure/v1/job_pb.js";
import { persistInRun, type RunContext } from "../jobs/context.js";
import { awaitUserFunction } from "../jobs/races.js";
import type { Invocation } from "../jobs/seen-stops.js";
import { isUnanswered } from "../session/connection/requests.js";
import { RequestLog } from "../session/records/observed-requests.js";
import { type Call, type RunUserCode, TakenNumbers } from "./calls.js";
import { decideStep, decideStepResult } from "./decisions.js";
import { explainChangedAgain } from "./explanations.js";
import { show } from "./facts.js";
import { checkInputs } from "./holds.js";
import { JournaledCall } from "./journaled-calls.js";
import type { KeyedTry } from "./keyed-tries.js";
import { holdUnlessAccepted } from "./omitted-changes.js";
import { isPendingPoll } from "./polls.js";
import type { Stored } from "./read-ahead.js";
import type { RunState } from "./state.js";

/** Performs a step whose key includes its number among the identical calls within the enclosing call. */
export async function performNumberedStep<T>(
  state: RunState,
  call: Call<T>,
  identity: unknown,
  isBare: boolean,
  keyed?: KeyedTry,
): Promise<T> {
  const { inside, taken } = state.scope;
  const keyOf = (number: number): string =>
    runKey(state.context.message, stepSuffix(call.name, identity, inside.at(-1) ?? "", number, state.hashes));
  // The key of the first call stands for all identical calls.
  const firstKey = keyOf(0);
  const numbers = taken.get(firstKey) ?? new TakenNumbers();
  taken.set(firstKey, numbers);
  const journaled = new JournaledCall(state, call, firstKey);
  journaled.keyed = keyed;
  await journaled.enter({ taken: numbers, isBare });
  const { number } = journaled.entry;
  try {
    const key = number === 0 ? firstKey : keyOf(number);
    return await performJournaled(state, call, key, journaled, () => state.checkSameCallee(call, firstKey));
  } catch (error) {
    // A failed call frees its number, so that a retry stores its result under the same key.
    if (journaled.hasNumber) numbers.delete(number);
    throw error;
  }
}

/** Performs a step whose key is given. Tenure's own steps are not `shown`, and get no entry in the journal. */
export async function performStep<T>(state: RunState, call: Call<T>, key: string): Promise<T> {
  const journaled = call.shown && new JournaledCall(state, call, key);
  await journaled?.enter();
  return performJournaled(state, call, key, journaled);
}

/** Returns the step's stored result, or calls its function and stores the result. `journaled` is already entered. */
export function performJournaled<T>(
  state: RunState,
  call: Call<T>,
  key: string,
  journaled?: JournaledCall,
  check?: () => void,
): Promise<T> {
  if (journaled) {
    journaled.isStep = true;
    state.unfinished.noteStep(journaled.location);
  }
  return state.watch(call, CallKind.STEP, key, journaled, (runUserCode) => {
    const step = new Step(state, call, key, journaled, runUserCode);
    // Concurrent calls with one key run one after another, so that the later ones get the first one's result.
    const previousEnd = state.stepEnds.get(key) ?? Promise.resolve();
    const result = previousEnd.then(() => step.replayOrPerform(check));
    // A promise keeps its async context in memory, and with it the call's report and stack.
    const forget = (): void => {
      if (state.stepEnds.get(key) === end) state.stepEnds.delete(key);
    };
    const end = result.then(forget, forget);
    state.stepEnds.set(key, end);
    return result;
  });
}

/** One call of a step. It gathers the facts for decisions.ts, and does the I/O. */
class Step<T> {
  #lacksPlace = false;
  /** The key of its result. That is a further one if the result under its own key is for other inputs. */
  #storedAs: string;
  #repeats = 0;
  #whyRepeated = "";

  constructor(
    private readonly state: RunState,
    private readonly call: Call<T>,
    private readonly key: string,
    private readonly journaled: JournaledCall | undefined,
    private readonly runUserCode: RunUserCode,
  ) {
    this.#storedAs = key;
  }

  async replayOrPerform(check?: () => void): Promise<T> {
    const { state, call, journaled } = this;
    check?.();
    const { result, savedMs = 0n, position = 0n } = await this.#load();
    const decoded = result && this.#decode(result);
    const decision = decideStep({ wasSaved: savedMs > 0n, isUsable: decoded !== undefined });
    if (decision.action === "replay") {
      const changes = readChanges(result);
      const otherInputs = journaled?.omitted.listOtherInputs(changes) ?? [];
      if (otherInputs.length && (await this.#mustRunAgain(otherInputs, savedMs))) return this.replayOrPerform();
      this.#noteReplay(savedMs, position, decoded?.value);
      journaled?.loadChanges(changes);
      state.storedSteps.add(this.#storedAs);
      return decoded?.value as T;
    }
    if (decision.isLoss) state.facts.noteStepLost(savedMs);
    if (this.#whyRepeated) state.context.log.warn(`step ${quoted(call.name)} runs again: ${quoted(this.#whyRepeated)}`);
    await call.onMissing?.(savedMs);
    return await this.#perform({ isNew: !decision.isLoss });
  }

  /** Moves on to the step's next key, unless a person has accepted the other inputs, or now has to. */
  async #mustRunAgain(otherInputs: string[], savedMs: bigint): Promise<boolean> {
    const { state, call, key } = this;
    // The later turns of a loop would still replay their answers to the old result.
    const canRunAgain = !state.scope.isInLoop;
    this.#whyRepeated = await checkInputs(state, { ...call.description, key }, otherInputs, {
      canRunAgain,
      inputs: call.inputs,
    });
    if (!this.#whyRepeated) return false;
    state.facts.noteStepLost(savedMs);
    this.#storedAs = `${key}-repeat-${++this.#repeats}`;
    return true;
  }

  #load(): Promise<Stored> {
    const { state, call } = this;
    const key = this.#storedAs;
    // The step around a tool is stored only after an error. Asking for it would cost each replayed tool a round trip.
    const isAbsent = call.isWrapper && state.stepScan.isAbsent(key) && !state.storedSteps.has(key);
    return isAbsent ? Promise.resolve({}) : loadStep(state, key);
  }

  #decode(result: Uint8Array): { value: T } | undefined {
    try {
      return { value: readResult(result) as T };
    } catch (error) {
      this.#warnAboutResult(`cannot be read, so it runs again: ${quoted(errorText(error))}`);
      return undefined;
    }
  }

  #noteReplay(savedMs: bigint, position: bigint, value: unknown): void {
    const { context, facts, observer } = this.state;
    facts.noteReplay(this.key);
    this.journaled?.noteStored(savedMs, position);
    observer.hasReplayed = true;
    observer.hasReplayedPoll = isPendingPoll(this.call.name, value, this.call.inputs?.objects);
    if (this.call.shown) context.callLog.current.state = CallState.REUSED;
  }

  /** Calls the step's function once it may start. `isNew` is false if it only replaces a lost result. */
  async #perform({ isNew }: { isNew: boolean }): Promise<T> {
    const { state, call, key, journaled } = this;
    const { context, replay, handOver } = state;
    // After an outdated error, the attempt only finds out which calls follow it (decisions.ts), so no step runs.
    if (replay.outdatedErrors.size) state.throwIfStopped(quoted(call.name));
    // The journal must say whose step this is before its result is stored.
    if (journaled?.mayBeSwapped) {
      const isSaved = await replay.save();
      this.#lacksPlace = journaled.entry.stamp !== "" && !isSaved;
    }
    if (!call.isWrapper) await journaled?.changes?.catchUp();
    if (journaled) await handOver.admit(call, journaled);
    context.throwIfEnded();

    const started = performance.now();
    const invoke = () => (journaled ? journaled.invoke(call.work) : state.enter(key, call.work));
    const requests = new RequestLog();
    if (call.shown) context.waits.requestsOf.set(context.callLog.current, requests.all);
    const invocation: Invocation = { isStep: true };
    const work = () => this.runUserCode(() => requests.observe(() => awaitUserFunction(invoke)));
    const value = await context.seenStops.call(work, invocation);

    await handOver.beforeSaving(key);
    state.throwIfRejected(key); // A replay of this step would skip the call that was rejected.
    state.unfinished.throwIfAny(key, { countsDoubts: state.approvals.hasBegun(state.scope.inside) });
    if (state.facts.doubts.size) this.#stopForCaughtDoubt();
    context.calls.noteStepResult(quoted(call.name), value);
    if (call.keeps?.(value) === false) return value;
    if (state.facts.covered.has(callId(key))) await state.replay.saveBypassed(callId(key));
    const result = await this.#store(value, performance.now() - started, isNew);
    invocation.isSettled = state.storedSteps.has(this.#storedAs);
    return result;
  }

  #stopForCaughtDoubt(): void {
    const { state } = this;
    const isInEffect = state.approvals.hasBegun(state.scope.inside);
    const { action, why } = decideStepResult(state.facts, callId(this.key), { isInEffect });
    if (action !== "stop") return;
    state.stopEffects(why);
    throw new RecordUnknown(why, { reason: "RECORD_UNKNOWN" });
  }

  /** Stores the result, or else the reason why it is not stored. Returns the value for the caller. */
  async #store(value: T, durationMs: number, isNew: boolean): Promise<T> {
    const { call, journaled } = this;
    const { context, replay } = this.state;
    const key = this.#storedAs;
    const stored = storeResult(value, "step", { instances: true });
    const fields = { key, ...call.description, durationMs: BigInt(Math.round(durationMs)) };
    const result = stored.bytes && (journaled?.attachChanges(stored.bytes) ?? stored.bytes);
    if (!isNew && journaled?.changes?.hasChanges && !journaled.changes.whyLost) {
      await holdUnlessAccepted(this.state, { ...call.description, key: this.key }, explainChangedAgain(call.name));
    }
    let whyNot: string;
    if (stored.bytes) {
      whyNot = this.#explainLostChanges();
      if (this.#lacksPlace) whyNot = "a failed call has the same key, and the order of calls is not stored";
      if (!whyNot) whyNot = await save(context, { ...fields, result });
    } else {
      whyNot = stored.whyNot;
      if (stored.isOversized && !isNew) this.#noteOversizedRepeat(whyNot);
    }

    if (stored.bytes && !whyNot) {
      replay.hasNewStep ||= isNew;
      this.state.storedSteps.add(key);
    } else {
      await this.#saveLoss(fields, whyNot);
    }
    return stored.value;
  }

  /** Notes that every attempt pays for this step. Its first call does not show that, as it may fill a cache. */
  #noteOversizedRepeat(why: string): void {
    const { facts, paidAgain, scope } = this.state;
    facts.oversizedRepeat ||= `every attempt repeats ${show(this.call.description)}, because its result is not stored: ${why}`;
    paidAgain.set(this.key, scope.inside.at(-1));
  }

  /** Returns why the step must run again to repeat its changes to a loop's context, or "". */
  #explainLostChanges(): string {
    // A wrapper's result is the error that the model was told. Running its tool again could have an effect.
    if (this.call.isWrapper) return "";
    const whyLost = this.journaled?.changes?.whyLost;
    return whyLost ? `its changes to the context are lost: ${whyLost}` : "";
  }

  /** Saves the step without a result, so that a later attempt knows of the loss. */
  #saveLoss(fields: { key: string }, whyNot: string): Promise<unknown> {
    const { context, path, replay } = this.state;
    const notStored = shorten(whyNot, NOT_STORED_BYTES_MAX);
    path.stepNotStored = true;
    replay.noteUnreplayable(`the result of ${show(this.call.description)} is not stored (${notStored})`);
    this.#warnAboutResult(`is not stored, so a later attempt repeats it: ${quoted(whyNot)}`);
    return save(context, { ...fields, notStored });
  }

  #warnAboutResult(problem: string): void {
    this.state.context.log.warn(`the result of step ${quoted(this.call.name)} ${problem}`);
  }
}

/** Reads a step, unless no attempt can have stored it. Pass `peek` if the step's own call will read it again. */
export async function loadStep(state: RunState, key: string, { peek = false } = {}): Promise<Stored> {
  const { context, storedSteps, stepScan, replay } = state;
  const { session, message } = context;
  if (message.mayHaveSteps) return replay.order.pauseDuring(stepScan.get(key, { peek }));
  if (!storedSteps.has(key)) return {};
  return replay.order.pauseDuring(persistInRun(context, () => session.call("getStep", { runId: message.runId, key })));
}

/** Stores a step. Returns "", or the reason why the cluster has rejected it. */
async function save(context: RunContext, step: { key: string; result?: Uint8Array; notStored?: string }) {
  const { session, message } = context;
  try {
    const request = { runId: message.runId, token: message.token, ...step };
    await context.track(persistInRun(context, () => session.call("saveStep", request)));
    return "";
  } catch (error) {
    if (error instanceof RunEnded || isUnanswered(error)) throw error;
    return errorText(error);
  }
}

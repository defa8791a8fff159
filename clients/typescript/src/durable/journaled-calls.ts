/**
 * Takes one call of a step or an effect through the journal: finds its entry, and replays or records its outcome.
 * Identical steps are told apart by a number, which is part of their keys. journal/journal.ts has an example.
 */

import { now } from "../base/clock.js";
import { decodeError, encodeError, type Rebuilt } from "../base/codec/exceptions.js";
import { callId } from "../base/codec/keys.js";
import { attachChanges } from "../base/codec/results.js";
import { VALUE_BYTES_MAX } from "../base/codec/values.js";
import { ApprovalRejected, RecordFailed, RecordUnknown } from "../base/errors.js";
import { listCauses } from "../base/stacks.js";
import { digestSite } from "../jobs/reporting/sites.js";
import { Recording } from "./call-changes.js";
import type { Call, OpenCall, TakenNumbers } from "./calls.js";
import { decideFailedCall, isOutdated, isStillInDoubt } from "./decisions.js";
import { explainTimedOut } from "./explanations.js";
import { mayHaveHappened, show } from "./facts.js";
import { checkInputs, holdPath } from "./holds.js";
import { type Entry, hasFailed, holdsNumber, isNewWork, type Outcome } from "./journal/entries.js";
import type { Journal } from "./journal/journal.js";
import { TaskLocation } from "./journal/locations.js";
import type { KeyedTry } from "./keyed-tries.js";
import { OmittedChanges } from "./omitted-changes.js";
import { type Position, positionOf, Rank } from "./order.js";
import { holdError } from "./path.js";
import type { Replay } from "./replay.js";
import type { RunState, Scope } from "./state.js";

type Ending<T> = { value: T } | { error: unknown };

/** Create this before the call's first `await`. */
export class JournaledCall implements OpenCall {
  readonly location: TaskLocation;
  entry!: Entry;
  /** The errors that are the call's own answer, as opposed to Tenure's rejections of it. */
  readonly ownErrors = new Set<unknown>();
  /** True if this call has left its effect in doubt. */
  isInDoubt = false;
  /** True if it has thrown although its effect, or one inside it, may have happened. */
  isUnknown = false;
  /** Inside an effect that has taken an unknown try over: the idempotency key of that try's occurrence. */
  firstOccurrence: string;
  hasNumber = false;
  /** For a step with a key. */
  keyed: KeyedTry | undefined;
  /** For an effect without a key: returns the key of its record, once the operators' answers are loaded. */
  takeKey: (() => string) | undefined;
  /** The numbers whose stored results are known to belong to other calls. */
  foreignNumbers: ReadonlySet<number> | undefined;
  /** Set inside a tool that has a context. */
  changes: Recording | undefined;
  isStep = false;
  omitted!: OmittedChanges;
  readonly #replay: Replay;
  readonly #journal: Journal;
  readonly #scope: Scope;
  readonly #group: string;
  readonly #ancestors: JournaledCall[];
  #key: string;
  #position: Position = [Rank.NEW];
  #children: Entry[] = [];
  /** The recorded error, if the call is to throw it again. A failed call without one is held. */
  #rebuiltError: Rebuilt | undefined;
  #startEvent = 0;
  #lastInnerStartEvent = 0;
  #hasRecordedOutcome = false;
  #hasRecordedNumber = false;
  #replaysError = false;

  /** `identity` is equal for identical calls. */
  constructor(
    private readonly state: RunState,
    private readonly call: Call<unknown>,
    identity: string,
  ) {
    this.#replay = state.replay;
    this.#journal = state.replay.journal;
    this.#scope = state.scope;
    this.#key = identity;
    this.#group = callId(identity);
    const parent = this.#scope.journaled instanceof JournaledCall ? this.#scope.journaled : undefined;
    this.#ancestors = parent ? [parent, ...parent.#ancestors] : [];
    this.firstOccurrence = parent?.firstOccurrence ?? "";
    const site = call.shown?.site;
    this.location = new TaskLocation(this.#scope, parent?.location, digestSite(call.name, site), site);
  }

  /** Finds the call's entry, or adds one. A numbered step passes `numbering`. */
  async enter(numbering?: { taken: TakenNumbers; isBare: boolean }): Promise<void> {
    const journal = this.#journal;
    // With an entry, the call would make its timeout win in the replay too.
    const open = this.state.unfinished.findTimedOut(this.location);
    if (open) throw this.#stopAttempt(explainTimedOut(this.call.description, open));
    await this.#replay.load().catch((error) => {
      this.state.reject(this.#key, error);
      throw error;
    });
    if (this.takeKey) this.#key = this.takeKey();
    if (this.call.inputs?.hasBlobs) {
      await this.call.inputs.readBlobs().catch((error) => {
        this.state.reject(this.#key, error);
        throw error;
      });
    }
    if (this.state.context.valid) journal.reachStop(this.#group);

    const exact =
      journal.find(this.#group, this.location) ?? (this.keyed && journal.findStamped(this.#group, this.keyed));
    // Before guessing among identical steps, wait for the other tasks. One of them may match the entry exactly.
    const mayRace = numbering !== undefined && journal.isConcurrent;
    if (!exact && mayRace && journal.guess(this.#group, this.location)) {
      const waiting = this.#replay.order.waitUntilNext([Rank.GUESS], journal.findNearby(this.#group, this.location));
      await this.state.path.whileBlocked(this.#scope.inside, waiting);
    }

    this.#claim(this.#replaceIfForeign(exact ?? journal.guess(this.#group, this.location)));
    this.#open();
    if (hasFailed(this.entry)) this.#decideAboutError();
    this.entry.bare = numbering?.isBare ?? false;
    // An `await` between `#claim` and this point would let another call take the entry's number.
    const mayStoreResult = !hasFailed(this.entry);
    if (numbering && mayStoreResult) this.#takeNumber(numbering.taken);
  }

  #replaceIfForeign(entry: Entry | undefined): Entry | undefined {
    const foreign = this.foreignNumbers;
    if (!entry || !holdsNumber(entry) || !foreign?.has(entry.number)) return entry;
    return this.#journal.listUnclaimedOf(this.#group).find((each) => holdsNumber(each) && !foreign.has(each.number));
  }

  /** Takes the recorded entry or adds a new one, and starts the call in the journal. */
  #claim(recorded: Entry | undefined): void {
    const entry = recorded ?? this.#journal.add(this.#group);
    if (recorded) {
      this.#journal.claim(recorded);
      this.#replay.order.noteClaimed(recorded);
    }
    this.entry = entry;
    this.keyed?.mark(entry);
    entry.keyed = this.keyed !== undefined && this.#replay.thrown.size > 0;
    this.#journal.needsSaving ||= entry.keyed;
    this.location.entry = entry;
    this.location.isRetry ||= entry.outcome === "retry";
    this.#replay.hasRetried ||= entry.outcome === "retry";
    this.#hasRecordedOutcome = !isNewWork(entry);
    this.#hasRecordedNumber = recorded !== undefined && holdsNumber(entry);
    this.#position = this.#hasRecordedOutcome ? positionOf(entry) : this.#newPosition;
    this.#startEvent = this.#journal.start(entry, this.location);
  }

  /** The position of new work. A nested call shares its parent's, because later outcomes wait for that parent. */
  get #newPosition(): Position {
    const [parent] = this.#ancestors;
    return parent ? parent.#position : [Rank.NEW];
  }

  /** Registers the call as open, and records whether it overlaps another call. */
  #open(): void {
    const { entry, location } = this;
    const overlapMs = this.#measureOverlapMs();
    if (overlapMs !== undefined) this.#journal.isConcurrent = true;
    this.#journal.needsSaving ||= this.#journal.isConcurrent;
    this.#replay.open.set(entry, now());

    // A recorded delay stays, because a replay is faster than the first attempt. 0 would mean "not late".
    if (location.isLate) entry.late_ms ||= Math.max(overlapMs ?? 0, 1);
    else entry.late_ms = 0;
    if (location.isLate && overlapMs !== undefined) {
      entry.elapsed_ms = Math.max(entry.elapsed_ms, Math.round(now() - this.state.context.receivedAt));
    }
    entry.inside = this.#scope.inside.join("/");
    for (const each of this.#ancestors) each.#lastInnerStartEvent = this.#startEvent;
  }

  /** Returns how long the oldest open call has been running, apart from the calls that enclose this one. */
  #measureOverlapMs(): number | undefined {
    for (const [other, startedAt] of this.#replay.open) {
      const isEnclosing = this.#ancestors.some((each) => each.entry === other);
      if (!isEnclosing) return Math.ceil(now() - startedAt);
    }
    return undefined;
  }

  /** Prepares a call that failed in an earlier attempt to throw that error again, to be tried again, or to be held. */
  #decideAboutError(): void {
    const { entry, state } = this;
    if (this.#isStillInDoubt) return;
    const rebuilt = decodeError(entry.error, state, (part) => this.#holdForMissingPart(part));
    const { action } = decideFailedCall(state.facts, entry, {
      isRebuilt: rebuilt !== undefined,
      lacksParts: !rebuilt?.isComplete,
      isRejection: rebuilt?.error instanceof ApprovalRejected,
      isRecovered: this.#replay.recovered.has(entry),
      isInEffect: state.approvals.hasBegun(this.#scope.inside),
    });
    // For "hold", `#rebuiltError` stays unset, and `#failAgain` holds the occurrence.
    if (action === "replay") this.#rebuiltError = rebuilt;
    if (action === "run") this.#tryAgain();
  }

  /** Holds the occurrence when the handler reads a part that a replayed error lacks. Returns the error to throw. */
  #holdForMissingPart(part: string): RecordUnknown {
    const { state, call } = this;
    const why = `the handler uses ${part} of an earlier attempt's error of ${show(call.description)}, which is not stored`;
    void state.context.track(holdPath(state, { ...call.description, key: this.#key }, why));
    return holdError(why);
  }

  /** Turns a recorded failure into new work. */
  #tryAgain(): void {
    const { entry } = this;
    this.#replay.order.forget(entry);
    this.#position = this.#newPosition;
    this.#hasRecordedOutcome = false;
    entry.outcome = "open";
  }

  get #isStillInDoubt(): boolean {
    return isStillInDoubt(this.state.facts, this.entry, this.#key);
  }

  /** Numbers the call among the identical calls of its step. */
  #takeNumber(taken: TakenNumbers): void {
    const { entry } = this;
    const isFree = (number: number) =>
      !taken.has(number) && !this.foreignNumbers?.has(number) && !this.#journal.isReserved(this.#group, number);
    const keepsRecordedNumber = this.#hasRecordedNumber && !taken.has(entry.number);
    if (!keepsRecordedNumber) {
      entry.number = taken.lowestFree;
      while (!isFree(entry.number)) entry.number++;
    }
    taken.add(entry.number);
    this.state.facts.hasRepeatedStepSinceDoubt ||= entry.number > 0 && this.state.facts.doubts.size > 0;
    this.#journal.needsSaving ||= entry.number > 0;
    this.hasNumber = true;
  }

  /** True if an identical call may come first in a replay, so only the journal tells whose result it is. */
  get mayBeSwapped(): boolean {
    if (this.entry.stamp || (this.entry.keyed && this.#journal.hasUnboundErrors)) return true;
    return this.#journal.isConcurrent && (this.entry.bare || this.entry.number > 0);
  }

  /** Returns or throws the call's outcome, in the recorded order. `work` loads its result or performs it. */
  async run<T>(key: string, work: () => Promise<T>): Promise<T> {
    const { entry, state } = this;
    const { order } = this.#replay;
    this.#setKey(key);

    // Get the outcome, but keep it from the caller for now.
    const failsAgain = hasFailed(entry) && !this.#isStillInDoubt;
    const working = failsAgain ? this.#failAgain() : work();
    const ending: Ending<T> = await working.then(
      (value) => ({ value }),
      (error) => ({ error }),
    );

    // `#failAgain` has set `#replaysError` if it has thrown the recorded error.
    const outcome = this.#replaysError ? entry.outcome : this.#classify(ending);
    const isNewError = outcome === "error" && !this.#replaysError;
    let encodedError = "";
    if (isNewError && "error" in ending) {
      // This can wait for I/O, so it precedes the delivery, in which nothing may be awaited.
      encodedError = await encodeError(ending.error);
      this.omitted.recordedInputs = ""; // A replayed error does not read its record.
      entry.patches = this.changes?.encode((text) => Buffer.byteLength(encodedError + text)) ?? this.omitted.encode();
    }

    if (!this.#replaysError) {
      // The recorded calls inside this one can no longer come, so no outcome may wait for them.
      for (const child of this.#journal.listChildren(entry)) order.forget(child);
    }
    await state.path.whileBlocked([...this.#scope.inside, entry.call], order.waitUntilNext(this.#position));
    this.#deliver(ending, outcome, encodedError);
    const holding = this.omitted.holdIfIncomplete();
    if (holding) await holding;
    if ("error" in ending) throw ending.error;
    return ending.value;
  }

  /** Gives the call its final key, which for a step includes its number. */
  #setKey(key: string): void {
    this.#key = key;
    this.entry.call = callId(key);
    const { loop } = this.#scope;
    const [parent] = this.#ancestors;
    const { state, call, isStep } = this;
    const about = { ...call.description, key };
    const isShownAtOnce = isStep || (parent !== undefined && !parent.call.isWrapper);
    const caller = { inside: this.entry.inside, started: parent ? parent.#startEvent : 0 };
    const roots = loop?.roots ?? [];
    this.omitted = new OmittedChanges(state, { about, caller, inputs: call.inputs, roots, isStep, isShownAtOnce });
    this.changes = loop && new Recording(state, about, loop, parent?.changes, this.omitted);
  }

  /** Returns the result to store, with the call's changes. */
  attachChanges(result: Uint8Array): Uint8Array {
    const stored = this.changes?.attachTo(result) ?? attachChanges(result, this.omitted.encode());
    if (stored.length > VALUE_BYTES_MAX && this.omitted.hasOnlyInputs && this.omitted.mayDropInputs) return result;
    if (stored !== result) this.omitted.noteResult();
    return stored;
  }

  /** Takes the changes of a replayed outcome. */
  loadChanges(text: string, { isError = false } = {}): void {
    if (!text) return;
    if (!isError) this.omitted.noteResult();
    this.omitted.load(text);
    this.changes?.load(text);
  }

  /** Ends the call, and restores its changes. */
  #deliver(ending: Ending<unknown>, outcome: Outcome, encodedError: string): void {
    const { entry } = this;
    // A recorded outcome stays if this attempt was cut short.
    const keepsRecordedOutcome = this.#hasRecordedOutcome && outcome === "open";
    if (!keepsRecordedOutcome) this.#record(ending, outcome, encodedError);
    this.#replay.order.forget(entry);
    this.#replay.open.delete(entry);
    const hasValue = "value" in ending && ending.value != null;
    this.#replay.seen?.set(entry, {
      ...this.call.description,
      key: this.#key,
      site: this.call.shown?.site?.deep,
      hasValue,
    });
    this.changes?.end();
    this.location.end();
  }

  /** Calls the user's function inside this call. */
  invoke<T>(work: () => T | PromiseLike<T>): T | PromiseLike<T> {
    const { changes } = this;
    this.omitted.hasRun = true;
    const watched = () => (changes ? changes.record(work) : work());
    return this.state.enter(this.#key, watched, this);
  }

  /** Records that the call has a stored result from that time, so that its function does not run. */
  noteStored(savedMs: bigint, sequence: bigint): void {
    const [rank] = this.#position;
    if (rank === Rank.NEW) this.#position = [Rank.STORED, Number(savedMs), Number(sequence)];
    this.#claimChildren();
  }

  /** Makes later attempts replay the errors from before this call, which may be the handler's fallback for them. */
  bindEarlierErrors(): void {
    this.#journal.bind(this.#startEvent);
  }

  /** Claims the entries inside a replayed call. Its function does not run, so those calls will not come. */
  #claimChildren(): void {
    this.#children = this.#journal.listChildren(this.entry);
    for (const child of this.#children) {
      this.#journal.claim(child);
      this.#replay.order.forget(child);
    }
  }

  /** True for an effect that is all of its tool. */
  get isWholeTool(): boolean {
    return this.#ancestors[0]?.call.isWrapper === true;
  }

  /** Throws the recorded error, or holds the occurrence if that cannot be rebuilt. */
  async #failAgain(): Promise<never> {
    const { state, entry } = this;
    const about = { ...this.call.description, key: this.#key };
    state.context.throwIfEnded();
    if (!this.#rebuiltError) {
      const why = `an earlier attempt caught an error of ${show(about)} and continued, and that error cannot be rebuilt`;
      throw await holdPath(state, about, `${why}. Its class must extend Error, and be loaded once before the call`);
    }

    const otherInputs = this.omitted.listOtherInputs(entry.patches);
    if (otherInputs.length) await checkInputs(state, about, otherInputs, { inputs: this.call.inputs });
    this.loadChanges(entry.patches, { isError: true });
    this.#claimChildren();
    this.#replaysError = true;
    const ids = [entry, ...this.#children].map((each) => each.call);
    state.facts.noteFailure(ids);
    for (const each of this.#children) if (each.outcome === "result") state.facts.taken.add(each.call);
    // The handler's own retry may have completed the effect since, and a fallback would then add to it.
    const record = state.facts.effects.get(this.#key);
    this.isUnknown = ids.some((id) => state.facts.isUnknown(id)) || (record !== undefined && mayHaveHappened(record));
    if (!this.isStep) state.unfinished.noteLine(this.location);
    this.#replay.replayedErrors.add(entry);
    const isRecovered = this.#replay.recovered.has(entry);
    if (isOutdated(state.facts, entry, { isRecovered })) this.#replay.outdatedErrors.add(entry);
    this.ownErrors.add(this.#rebuiltError.error);
    throw this.#rebuiltError.error;
  }

  /** Returns the outcome for the journal. "open" keeps nothing, so the next attempt makes the call again. */
  #classify(ending: Ending<unknown>): Outcome {
    if (!("error" in ending)) return "result";
    const { error } = ending;
    if (!this.ownErrors.has(error)) {
      // The cluster gives these answers again, so the journal treats them like results.
      const isStoredAnswer = error instanceof RecordFailed || error instanceof ApprovalRejected;
      return isStoredAnswer ? "result" : "open";
    }
    const isKept = this.call.keepsError?.(error) ?? false;
    const wasCutShort = !this.state.context.valid || this.state.findRejection(this.#key) !== undefined;
    return isKept && !wasCutShort ? "error" : "open";
  }

  /** Ends the call's entry, and those inside it if it is replayed. A replayed error keeps its recorded outcome. */
  #record(ending: Ending<unknown>, outcome: Outcome, encodedError: string): void {
    const { entry, state } = this;
    if (!this.#replaysError) {
      entry.outcome = outcome;
      entry.error = encodedError;
      entry.bound = false;
      entry.doubt = hasFailed(entry) && this.isInDoubt;
      entry.failed_token = hasFailed(entry) ? this.#journal.token : 0;
    }
    entry.task = this.location.prerequisiteLabel; // The task's previous call may have had no entry when this call started.
    for (const child of this.#children) this.#journal.endChild(child, entry);
    const { owed } = entry;
    this.#journal.end(entry, this.#startEvent);
    // `end` has cleared `owed`. A stopped attempt takes other branches than the next one, so the call stays owed.
    if (state.hasStoppedEffects) entry.owed = owed;
    if ("error" in ending) this.#noteThrown(ending.error, outcome);
  }

  /** Remembers which call has thrown `error`, for durable/endings.ts. An outdated error stops the attempt. */
  #noteThrown(error: unknown, outcome: Outcome): void {
    const { entry } = this;
    if (outcome === "error") this.#discardInnerErrors(error);
    this.keyed?.noteFailure(entry);
    const earlierCalls = this.#replay.thrown.get(error) ?? [];
    this.#replay.thrown.set(error, [...earlierCalls, entry]);
    if (!this.#replay.outdatedErrors.has(entry)) return;
    // This attempt only finds out which calls follow the error. The next one gets the call's real outcome.
    this.#stopAttempt(`the next attempt continues after ${show(this.call.description)}`);
  }

  /** Lets the attempt neither start an effect nor succeed. Returns the error that it ends with. */
  #stopAttempt(why: string): RecordUnknown {
    const error = new RecordUnknown(why, { reason: "RECORD_UNKNOWN" });
    this.state.stopEffects(why);
    this.state.reject(Symbol(), error);
    return error;
  }

  /** Discards the errors of nested calls that have ended this call's function, so that its next try repeats them. */
  #discardInnerErrors(error: unknown): void {
    for (const inner of listCauses(error).flatMap((each) => this.#replay.thrown.get(each) ?? [])) {
      const isInsideThisTry = inner.inside.includes(this.entry.call) && inner.started > this.#startEvent;
      // A call that has started after the error may be a fallback for it. The error must then be replayed.
      const mayHaveFallback = this.#lastInnerStartEvent >= inner.ended;
      if (hasFailed(inner) && isInsideThisTry && !mayHaveFallback) this.#journal.discardError(inner);
    }
  }
}

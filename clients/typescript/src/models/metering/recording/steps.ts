/**
 * Takes one model request through the step store and the journal.
 *
 * Identical requests are numbered like identical steps. One that fails frees its number, and is never replayed. The step
 * of a stream or of a background response returns when that begins, and its result is saved later. The end of a stream
 * has an entry of its own in the journal, so concurrent streams end in their recorded order.
 * Requests that differ only in times (loops/times.ts) share their numbering, but none takes the number of another.
 *
 * Identical requests share a key, apart from their numbers. A *ticket* is a step that stores the ID of
 * a background response, so that a later attempt can fetch that instead of asking again.
 */

import { now } from "../../../base/clock.js";
import { callId, runKey } from "../../../base/codec/keys.js";
import { quoted } from "../../../base/descriptions.js";
import { RecordUnknown } from "../../../base/errors.js";
import { CallKind, CallNotice } from "../../../base/generated/tenure/v1/job_pb.js";
import type { DurableRun } from "../../../durable/attachment.js";
import { type Call, TakenNumbers } from "../../../durable/calls.js";
import { JournaledCall } from "../../../durable/journaled-calls.js";
import type { RunState } from "../../../durable/state.js";
import { loadStep, performJournaled, performStep } from "../../../durable/steps.js";
import type { Entry } from "../../../jobs/reporting/call-log.js";
import type { MeteredRun } from "../../current.js";
import { areEqual, mayReplay, readTimes, type Times } from "../../loops/times.js";
import type { Identity } from "./identity.js";
import type { Stored } from "./tape.js";

const NAME = "model";

interface Ticket {
  id: string;
  times: Times;
}

/** What the recorded requests of one attempt share, whichever functions make them. */
class Memory {
  count = 0;
  hasWarned = false;
  /** By `Identity.digest`. */
  readonly firstDates = new Map<string, string>();
  /** By group, and then by number. */
  readonly recordedTimes = new Map<string, Promise<Map<number, Times>>>();
  /** The background responses by their URLs: the result, or the step that still waits for it. */
  readonly background = new Map<string, Stored | RequestStep>();
}

const memories = new WeakMap<RunState, Memory>();

export function memoryOf({ state }: DurableRun): Memory {
  const memory = memories.get(state) ?? new Memory();
  memories.set(state, memory);
  return memory;
}

export class RequestStep {
  readonly memory: Memory;
  readonly times: Times;
  key = "";
  shown!: Entry;
  readonly #detail: string;
  #journaled!: JournaledCall;
  #takenNumbers = new TakenNumbers();
  #ticketNumber = 0;
  #isReached = false;

  constructor(
    readonly run: DurableRun & MeteredRun,
    readonly identity: Identity,
  ) {
    this.memory = memoryOf(run);
    this.times = { ...readTimes(identity.moments, now() - run.context.receivedAt), dates: identity.dates };
    if (identity.clocks.length) this.times.clocks = identity.clocks;
    this.memory.count += 1;
    this.#detail = `request ${this.memory.count}`;
  }

  /** Returns the stored response, or what `send` returns. That is undefined if `save` or `fail` will follow. */
  async begin(send: () => Promise<Stored | undefined>): Promise<Stored | undefined> {
    const { state, context } = this.run;
    context.waits.throwIfClosing();
    let wasSent = false;
    const work = async () => {
      // A framework may have caught a tool's hold, and would pay the model to look for a way around it.
      const stop = state.findRejection()?.error;
      if (stop instanceof RecordUnknown) throw stop;
      await state.replay.save(); // After a crash, only the journal shows that a request has changed.
      wasSent = true;
      return send();
    };
    const call = { ...this.#describeCall(work), keepsError: () => true, shown: { kind: CallKind.MODEL } };
    await this.#enter(call);

    // The reported call must stay open until a stream ends.
    // With `isWrapper`, the step uses this entry without ending it.
    this.shown = context.callLog.start({ ...call.description, ...call.shown });
    this.shown.isWrapper = true;
    const perform = () => performJournaled(state, call, this.key, this.#journaled);
    const stored = await context.callLog.inside(this.shown, perform).catch((error) => {
      this.#freeNumber();
      this.shown.end();
      throw error;
    });

    // The handler may now act on this answer, so later attempts must reach the request (durable/facts.ts).
    this.#journaled.entry.answered = true;
    state.replay.journal.amend(this.#journaled.entry);
    if (stored && !wasSent) this.#noteReplay(stored);
    else if (!this.#isReached) this.#noticeChangedRequest();
    return stored;
  }

  /** Finds the request's entry in the journal and its number among identical requests, and sets `key`. */
  async #enter(call: Call<unknown>): Promise<void> {
    const { state } = this.run;
    const group = await this.#chooseGroup();
    this.#takenNumbers = state.scope.taken.get(group) ?? this.#takenNumbers;
    state.scope.taken.set(group, this.#takenNumbers);
    this.#journaled = new JournaledCall(state, call, group);
    const mayHaveOtherTimes = this.identity.moments.length > 0 && this.run.context.message.mayHaveSteps;
    if (mayHaveOtherTimes) this.#journaled.foreignNumbers = await this.#findForeignNumbers(group);
    await this.#journaled.enter({ taken: this.#takenNumbers, isBare: false });
    this.#journaled.entry.request = true;
    this.key = `${group}-${this.#journaled.entry.number}`;
  }

  /** Notes that the caller gets an earlier attempt's answer. Adds a notice unless that was for the same times. */
  reach(recorded: Times): void {
    this.#isReached = true;
    this.run.state.facts.noteRequestReached(this.key);
    if (areEqual(recorded, this.times)) return;
    // Only times differ, so this is no hold.
    this.run.state.notices.add(CallNotice.OTHER_PROMPT, { key: `${NAME}-${recorded.dates}`, name: NAME, detail: "" });
  }

  #noteReplay(stored: Stored): void {
    this.reach(stored);
    this.run.account.release(undefined, { micros: 0, tokens: 0 }); // A run that reports no cost would be charged its allowance.
  }

  /** Warns, once in an attempt, if a request was sent while one of the last attempt has not been replayed. */
  #noticeChangedRequest(): void {
    const { facts, replay } = this.run.state;
    const { message, log } = this.run.context;
    const hasMissed = [...facts.unreachedRequests.ofLastAttempt].some((each) => each !== callId(this.key));
    // A handler that continues from a checkpoint rightly skips requests.
    if (!hasMissed || message.checkpointRevision || this.memory.hasWarned) return;
    this.memory.hasWarned = true;
    const why =
      `model ${this.#detail} differs from the recorded one, so the model was asked again. If it contains a time, ` +
      "a random value or a tool's result that changes, get that from a step()";
    log.warn(`run ${message.runId} of ${quoted(message.job)}: ${why}`);
    replay.noteUnreplayable(why);
  }

  /**
   * Returns the request's key without its number. The key omits the system prompt's dates, so that a retry on the next
   * day replays. If several requests differ only in those dates, all but the first get a key that includes them.
   */
  async #chooseGroup(): Promise<string> {
    const { message } = this.run.context;
    const { digest, dates } = this.identity;
    const { firstDates } = this.memory;
    const undated = runKey(message, `request-${digest}`);
    const dated = `${undated}-${dates}`;
    if (!firstDates.has(digest)) firstDates.set(digest, dates);

    // The first request gets the undated key. A replay may have another order, so the stored steps overrule that.
    const mayBeStored = dates && message.mayHaveSteps;
    if (mayBeStored && (await loadStep(this.run.state, `${dated}-0`, { peek: true })).savedMs) return dated;
    if (firstDates.get(digest) === dates) return undated;
    if (!mayBeStored) return dated;
    // This request is not the first now, but it may have been in the attempt that stored the undated key.
    const recorded = await this.#listTimes(undated);
    return [...recorded.values()].some((each) => each.dates === dates) ? undated : dated;
  }

  /** Returns the numbers in the request's group whose answers were recorded for other times. */
  async #findForeignNumbers(group: string): Promise<Set<number>> {
    const recorded = await this.#listTimes(group);
    return new Set([...recorded].filter(([, times]) => !mayReplay(times, this.times)).map(([number]) => number));
  }

  /** Returns the times of a group's stored requests by their numbers. An attempt loads them only once. */
  #listTimes(group: string): Promise<Map<number, Times>> {
    const loading = this.memory.recordedTimes.get(group) ?? this.#loadTimes(group);
    this.memory.recordedTimes.set(group, loading);
    return loading.catch((error) => {
      this.run.state.reject(group, error);
      throw error;
    });
  }

  /** Fetches the times of a group's stored requests. Only the journal knows the numbers that follow a gap. */
  async #loadTimes(group: string): Promise<Map<number, Times>> {
    const { state } = this.run;
    await state.replay.load();
    const last = Math.max(0, ...state.replay.journal.listUnclaimedOf(callId(group)).map((each) => each.number));
    const recorded = new Map<number, Times>();
    for (let number = 0; ; number++) {
      const { result, savedMs } = await loadStep(state, `${group}-${number}`, { peek: true });
      if (!savedMs && number >= last) return recorded;
      if (!result?.length) continue;
      const { dates, clocks, moments, spans }: Times = JSON.parse(Buffer.from(result).toString());
      recorded.set(number, { dates, clocks, moments, spans });
    }
  }

  async save(stored: Stored): Promise<void> {
    const call = this.#describeCall(() => stored);
    await performStep(this.run.state, call, this.key);
  }

  /** Saves a stream unless it is a replay, and waits until the caller may see its end. */
  async endStream(stored?: Stored): Promise<void> {
    const { state } = this.run;
    const key = `${this.key}-end`;
    const save = async () => stored && this.save(stored);
    const call = this.#describeCall(save);
    const journaled = new JournaledCall(state, call, key);
    await journaled.enter();
    await state.watch(call, CallKind.STEP, key, journaled, save);
  }

  /** Lets the caller's next try take the place of a response that has failed after it began. */
  fail(error: unknown): void {
    this.#journaled.entry.outcome = "error";
    this.run.state.replay.journal.amend(this.#journaled.entry);
    this.#freeNumber();
    this.shown.fail(error);
    this.shown.end();
  }

  abandon(): void {
    this.run.state.replay.noteUnreplayable(`the stream of model ${this.#detail} was closed before its end`);
    this.shown.end();
  }

  /** Releases the request's number, so that the next identical request gets the same key. */
  #freeNumber(): void {
    if (this.#journaled.hasNumber) this.#takenNumbers.delete(this.#journaled.entry.number);
    this.#journaled.hasNumber = false;
  }

  /** Returns the ID and the times of the last background response that this request has started, if any. */
  async loadTicket(): Promise<Ticket | undefined> {
    let last: Ticket | undefined;
    for (;;) {
      const id = await this.#loadOrSaveTicket<string>("");
      if (!id) return last;
      const times = (await this.#loadOrSaveTicket<Times>("-times")) ?? { dates: "" };
      if (mayReplay(times, this.times)) last = { id, times };
      this.#ticketNumber += 1;
    }
  }

  async saveTicket(responseId: string): Promise<void> {
    await this.#loadOrSaveTicket("", responseId);
    if (this.identity.moments.length) await this.#loadOrSaveTicket("-times", this.times);
  }

  /** Returns a stored part of the present ticket, or else stores `value`. Without a value, it only reads. */
  #loadOrSaveTicket<T>(suffix: string, value?: T): Promise<T | undefined> {
    const call = this.#describeCall(() => value, "start");
    return performStep(this.run.state, call, `${this.key}-background-${this.#ticketNumber}${suffix}`);
  }

  /** Returns a call that stores any result but an empty one. */
  #describeCall<T>(work: () => T | Promise<T>, detail = this.#detail): Call<T> {
    return { name: NAME, description: { name: NAME, detail }, callee: { fn: NAME }, work, keeps: Boolean };
  }
}

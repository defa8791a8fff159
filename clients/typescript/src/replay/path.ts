/**
 * Keeps an attempt on the recorded path: a new effect starts only when the attempt has reached every earlier effect
 * that may have happened. Otherwise it is held. Requirement 17 of docs/reference/protocol.md has the rules.
 */

import { setTimeout as delay } from "node:timers/promises";
import { forgetClasses } from "../base/codec/error-classes.js";
import { callId } from "../base/codec/keys.js";
import { RecordUnknown } from "../base/errors.js";
import { DedupService, OwnerLossPolicy, type Record, RecordState } from "../base/generated/tenure/v1/dedup_pb.js";
import { OccurrenceOrigin } from "../base/generated/tenure/v1/job_pb.js";
import type { RunContext } from "./context.js";
import { persistInRun } from "./context.js";
import { Owed, type Stop } from "./journal/entries.js";
import { UnreachedRequests } from "./journal/requests.js";

/** JavaScript does not show whether other tasks can still make progress, so a new effect waits this long for them. */
const QUIET_MS = 15_000;
/** The time after which tasks that were started together have made their first calls. */
export const TOGETHER_MS = 250;
const POLL_MS = 50;
/** The time that a run keeps for reporting that it waits for an approval. */
const REPORT_MS = 5_000;
const AFTER_LOSS = "a step has lost its result";
const AFTER_REQUEST = "a recorded model request has changed or was not made";
const AFTER_RETRY = "a call whose error the handler had caught was tried again";
const AFTER_SWAP = "a task may have the result of another task's identical step";

/** "SOURCE/NAME" for each effect with a key that this process has defined. A key's definition starts with its source. */
export const definitions = new Set<string>();
/** The definitions of this turn of the event loop, which belong to the modules that are being evaluated. */
const newest = new Set<string>();

export function addDefinition(definition: string): void {
  if (!newest.size) setImmediate(() => newest.clear());
  for (const each of [definitions, newest]) each.add(definition);
}

/** Forgets what older code has defined, because a reload may have renamed it. This can only cause more holds. */
export function forgetDefinitions(): void {
  for (const each of definitions) if (!newest.has(each)) definitions.delete(each);
  forgetClasses();
}

type Described = Pick<Record, "name" | "detail">;

export interface Effect extends Described {
  key: string;
  decorated: boolean;
  inside: readonly string[];
  keyDefinition: string;
  /** As `Placement.arguments`. */
  digests: string;
  /** As in `Trail`. */
  isRetry: boolean;
}

/** With `hold`, a call's record is put in doubt with that text, and the effect is not tried. */
export type Admission = { hold?: string; standsFor?: string };

export class Path {
  /** True once a step could not be stored. Later attempts must then reach the effects that follow. */
  stepNotStored = false;
  checkpointLoaded = false;
  readonly unreachedRequests = new UnreachedRequests();
  /** The ids of the calls that were answered without their functions. */
  readonly replayed = new Set<string>();
  /** These two hold the ids of calls. */
  readonly owed = new Map<string, Owed>();
  /** The call ids of `Journal.leftOut`. */
  readonly leftOut = new Set<string>();
  readonly withOtherArguments = new Set<string>();
  /** For each run that has replaced a recorded loop (numbering.ts), by its token: the name of the agent. */
  readonly replacedLoops = new Map<number, string>();
  /** The order of replays must never cause a hold, so they count as work. */
  hasQueuedOutcomes = false;
  readonly #admitted = new Set<string>();
  /** The keys of the earlier effects, by their ids. */
  #keys = new Map<string, string>();
  #clearedToken = 0n;
  readonly #reached = new Set<string>();
  /** The ids of the calls that are open, and of those that wait here or enclose one that does, with their counts. */
  readonly #open = new Map<string, number>();
  readonly #blocked = new Map<string, number>();
  /** For each name and key definition of a new effect: the earlier effects that it may still have to wait for. */
  readonly #blockers = new Map<string, Set<Record>>();
  #earlier = new Map<string, Record>();
  #listing: Promise<void> | undefined;
  #decorated = false;
  #lostStepMs = Number.POSITIVE_INFINITY;
  #moves = 0;
  #hold = "";

  constructor(private readonly context: RunContext) {}

  get applies(): boolean {
    return this.context.message.hasPath || this.#decorated;
  }

  /** Encloses all the work of one call, including its replay. */
  during<T>(key: string, work: () => Promise<T>): Promise<T> {
    const ids = [callId(key)];
    count(this.#open, ids, 1);
    return work().finally(() => {
      count(this.#open, ids, -1);
      this.#moves++;
    });
  }

  noteRequestReached(key: string): void {
    this.unreachedRequests.reach(callId(key));
    this.#blockers.clear();
  }

  noteStepLost(savedMs: bigint): void {
    this.#lostStepMs = Math.min(this.#lostStepMs, Number(savedMs));
    this.#blockers.clear();
  }

  /** Reaches a call whose error is thrown again, and the calls that it had made, by their ids. */
  noteFailure(ids: string[]): void {
    for (const key of ids.flatMap((id) => this.#keys.get(id) ?? [])) this.#reached.add(key);
  }

  /** Lets a later call of this effect count as new, because this one has left no record. */
  noteNotBegun(key: string): void {
    this.#admitted.delete(key);
  }

  /** Keeps waiting calls from counting as work that may still reach an effect. */
  blocked(ids: readonly string[], waiting: Promise<void>): Promise<void> {
    count(this.#blocked, ids, 1);
    return waiting.finally(() => count(this.#blocked, ids, -1));
  }

  /** Returns the last run's token for each effect that may have happened, by its id. */
  async listHappened(): Promise<Map<string, number>> {
    if (this.context.message.hasEffects) await this.#list();
    const records = [...this.#earlier.values()].filter(mayHaveHappened);
    return new Map(records.map((each) => [callId(each.key), Number(each.runToken)]));
  }

  findRecord(key: string): Record | undefined {
    return this.#earlier.get(key);
  }

  isInDoubt(key: string): boolean {
    const state = this.#earlier.get(key)?.state;
    return state === RecordState.IN_PROGRESS || state === RecordState.UNKNOWN;
  }

  /** Returns whether an operator has accepted a new path since the run with this token. */
  isCleared(token: bigint): boolean {
    return token < this.#clearedToken;
  }

  /** Returns whether an effect has begun after that time, other than inside the call with this id. */
  hasEffectOutside(id: string, sinceMs: bigint): boolean {
    return [...this.#earlier.values()].some((each) => each.begunMs > sinceMs && !each.placement?.inside.includes(id));
  }

  /** Returns whether a person has said that a call of this run, or of a later one, was an effect from before it. */
  isSameWorkConfirmed(token: number): boolean {
    return [...this.#earlier.values()].some((hold) => {
      const effect = this.#earlier.get(hold.placement?.standsFor ?? "");
      const isConfirmed = hold.state === RecordState.COMPLETED && !hold.cleared;
      return effect && isConfirmed && effect.runToken < token && token <= hold.runToken;
    });
  }

  /** Returns whether a call has other arguments than its effect had. Older records have none. */
  hasOtherArguments({ key, digests }: Effect): boolean {
    const record = this.#earlier.get(key);
    if (!digests || !record?.placement?.arguments) return false;
    return mayHaveHappened(record) && record.placement.arguments !== digests;
  }

  /** Returns why a key does not excuse a call's other arguments, or "". */
  whyArgumentsMatter(key: string, followsOtherStep: boolean): string {
    const record = this.#earlier.get(key);
    if (!record || this.isCleared(record.runToken)) return "";
    if (this.#followsLoss(record)) return this.#explainLoss(record);
    if (this.#owes(record) === Owed.ARGUMENTS) return AFTER_RETRY;
    return followsOtherStep ? AFTER_SWAP : "";
  }

  /** Returns the decorated effects that may have happened, and that the attempt has not reached. */
  listSkipped(): Record[] {
    return this.#listPossible().filter((each) => each.placement?.decorated && !this.#isReached(each));
  }

  /** Returns the skipped effects whose outcome only another call would have found out. */
  listAbandoned(): Record[] {
    return this.listSkipped().filter((each) => each.state === RecordState.RETRYABLE && !each.fingerprint.length);
  }

  /** Returns a skipped effect without which the attempt must not succeed. */
  findMissing(): { record: Record; why: string } | undefined {
    const record = this.listSkipped().find((each) => this.#owes(each) >= Owed.CALL || this.#followsLoss(each));
    if (!record) return undefined;
    const cause = this.#owes(record) >= Owed.CALL ? AFTER_RETRY : this.#explainLoss(record);
    return {
      record,
      why: `${cause}, and the handler has returned without reaching the earlier effect ${show(record)}`,
    };
  }

  /** Returns a skipped effect whose item a live work list may have dropped, between it and the call of a hand-over. */
  findHalfDone(stops: Iterable<Stop>): { record: Record; why: string } | undefined {
    for (const { token, call } of stops) {
      const record = this.listSkipped().findLast((each) => each.runToken <= token);
      if (!record) continue;
      const problem = `the handler has returned without reaching that call or the earlier effect ${show(record)}`;
      const remedy = "That item may be half done. Make the work list a step";
      return { record, why: `an earlier attempt was handed over before ${call}, and ${problem}. ${remedy}` };
    }
    return undefined;
  }

  /** Returns whether a hold of the whole path is the first open one, so that one answer covers the occurrence. */
  claimHold(why: string): boolean {
    if (this.#hold) return false;
    this.#hold = why;
    return ![...this.#earlier.values()].some((each) => each.placement?.wholePath && each.state === RecordState.UNKNOWN);
  }

  #owes({ key }: Record): Owed {
    return this.owed.get(callId(key)) ?? Owed.NO;
  }

  #followsLoss({ key, placement, begunMs }: Record): boolean {
    return placement?.afterLoss || begunMs >= this.#lostStepMs || this.unreachedRequests.precede(callId(key));
  }

  #explainLoss({ key }: Record): string {
    return this.unreachedRequests.precede(callId(key)) ? AFTER_REQUEST : AFTER_LOSS;
  }

  /** Returns whether the effect has certainly not happened, as far as the earlier attempts have recorded. */
  async isNew(key: string): Promise<boolean> {
    if (this.context.message.hasEffects) await this.#list();
    const record = this.#earlier.get(key);
    return (
      !this.#admitted.has(key) && (!record || (record.state === RecordState.RETRYABLE && !mayHaveHappened(record)))
    );
  }

  /** Waits until the calls other than `ids` have finished or wait too. A step that does not move is given up. */
  windDown(ids: string[], isActing: () => boolean): Promise<void> {
    const remainingMs = this.context.remainingMs();
    return this.#block(ids, Math.max(remainingMs / 2, remainingMs - REPORT_MS), isActing, (quietMs) => {
      return quietMs >= (this.isWorking() ? this.quietMs : TOGETHER_MS);
    });
  }

  /** Waits until no call has worked for `ms`, or the run has ended. */
  waitUntilQuiet(ms: number, isBusy: () => boolean): Promise<void> {
    const isWorking = () => this.isWorking() || isBusy();
    return this.#block([], Number.POSITIVE_INFINITY, isWorking, (quietMs) => quietMs >= ms);
  }

  /** Returns a hold if a turn that has no stored response was followed by effects. `lostMs` is 0 if it is unknown. */
  async findLostTurn(
    turn: Described & { key: string },
    loopKey: string,
    lostMs: bigint,
  ): Promise<Admission | undefined> {
    if (!this.context.message.hasPath) return undefined;
    await this.#list();
    const own = this.#earlier.get(turn.key);
    if (own && own.state !== RecordState.UNKNOWN) return undefined; // An operator has settled this hold.
    const follows = ({ placement, begunMs }: Record) =>
      placement?.inside.includes(callId(loopKey)) || (lostMs > 0n && lostMs <= begunMs);
    const effect = this.#listPossible().find((each) => follows(each) && !this.#isReached(each));
    if (!effect) return undefined;
    const problem = `${show(turn)} has no stored response, and this attempt has not reached the effect ${show(effect)}`;
    this.#hold = `${problem}. The model was not asked, because it may choose the same work in another form. Accept the new path to ask it`;
    return { hold: this.#hold, standsFor: effect.key };
  }

  /** Reaches an effect. If it is new, waits until it may start, or decides to hold the occurrence. */
  async admit(effect: Effect): Promise<Admission> {
    const { key } = effect;
    this.#admitted.add(key);
    this.#reached.add(key);
    if (effect.decorated && !this.#decorated) this.#blockers.clear();
    this.#decorated ||= effect.decorated;
    if (!this.applies || !this.context.message.hasEffects) return {};
    await this.#list();
    const own = this.#earlier.get(key);
    if (own && own.state !== RecordState.RETRYABLE) return this.#reach(own);
    await this.#waitForReplays(effect);
    const unreached = [...this.#unreached(effect)];
    if (!unreached.length) return {};
    if (this.#hold) throw holdError(`${show(effect)} did not start either: ${this.#hold}`);
    const earlier = unreached.reduce((best, each) => (likeness(each, effect) > likeness(best, effect) ? each : best));
    const missing = unreached.length > 1 ? `${unreached.length} earlier effects, such as` : "the earlier effect";
    const problem = `this attempt has not reached ${missing} ${show(earlier)}, so ${show(effect)} did not start`;
    this.#hold = `${problem}. It may be the same work in another form${this.#explainReplacedLoop(earlier)}`;
    return { hold: this.#hold, standsFor: earlier.key };
  }

  #explainReplacedLoop({ runToken }: Record): string {
    const [, agent] = [...this.replacedLoops].find(([token]) => runToken < token) ?? [];
    if (agent === undefined) return "";
    const cause = `The agent ${JSON.stringify(agent)} has another prompt than was recorded, so its loop has started again`;
    return `. ${cause}. If it is the same work, settle this as completed, which continues the recorded loop. Pass { key } to its adapter`;
  }

  /** Reaches a record, and the effect that it stands for. */
  #reach({ key, state, error, placement }: Record): Admission {
    this.#reached.add(key);
    if (placement?.standsFor && state === RecordState.COMPLETED) {
      this.#reached.add(placement.standsFor);
      this.replayed.add(callId(placement.standsFor));
    } else if (placement?.standsFor && state === RecordState.UNKNOWN) this.#hold ||= error;
    return {};
  }

  async #waitForReplays(effect: Effect): Promise<void> {
    const isOver = (quietMs: number) =>
      quietMs >= this.quietMs || !!this.#hold || !!this.#unreached(effect).next().done;
    const ids = [...effect.inside, callId(effect.key)];
    await this.#block(ids, this.context.remainingMs() / 2, () => this.isWorking(), isOver);
    this.context.throwIfEnded();
  }

  /** Blocks the calls with `ids` until `isOver`, which gets the time for which no call has ended or been busy. */
  async #block(
    ids: string[],
    mostMs: number,
    isBusy: () => boolean,
    isOver: (quietMs: number) => boolean,
  ): Promise<void> {
    // Count the polls instead of reading a clock, so that a frozen process does not use up its quiet period.
    let left = mostMs;
    let quiet = 0;
    let moves = this.#moves;
    count(this.#blocked, ids, 1);
    for (; left > 0 && this.context.valid && !isOver(quiet); left -= POLL_MS) {
      await delay(POLL_MS);
      quiet = moves !== this.#moves || this.hasQueuedOutcomes || isBusy() ? 0 : quiet + POLL_MS;
      moves = this.#moves;
    }
    count(this.#blocked, ids, -1);
  }

  isWorking(): boolean {
    for (const id of this.#open.keys()) if (!this.#blocked.has(id)) return true;
    return false;
  }

  get quietMs(): number {
    return this.context.connection.quietMs ?? QUIET_MS;
  }

  /** Yields the earlier effects that the attempt must still reach before `effect` may start. */
  *#unreached(effect: Effect): Generator<Record> {
    const own = this.#earlier.get(effect.key);
    const ownId = callId(effect.key);
    const passed = own && !own.rejected ? own.runToken : 0n;
    const triedMs = own && !own.placement?.standsFor ? own.begunMs : 0n;
    // After a loss, the effects before this one have to show that the handler still has the same answers.
    const cameFirst = (each: Record) => each.endedMs > 0n && each.endedMs <= triedMs && this.#followsLoss(each);
    // Two enclosing effects that are tried again would otherwise wait for the calls inside each other.
    const runsAgain = (id: string) =>
      this.#open.has(id) && this.#earlier.get(this.#keys.get(id) ?? "")?.state === RecordState.RETRYABLE;
    const isAhead = ({ placement }: Record) =>
      placement?.inside.split("/").some((id) => id === ownId || (triedMs > 0n && runsAgain(id)));
    const kind = `${effect.isRetry}/${effect.keyDefinition}/${effect.name}`;
    const blockers = this.#blockers.get(kind) ?? this.#listBlockers(effect);
    this.#blockers.set(kind, blockers);
    for (const record of blockers) {
      if (this.#isReached(record)) blockers.delete(record);
      else if ((record.runToken > passed || cameFirst(record)) && !isAhead(record)) yield record;
    }
  }

  #listBlockers(effect: Effect): Set<Record> {
    const excused = effect.isRetry ? Owed.BESIDE : Owed.CALL;
    const isExcused = (each: Record) => this.#owes(each) >= excused && !this.#followsLoss(each);
    return new Set(this.#listPossible().filter((each) => !isExcused(each) && !this.#isKnownByKey(each, effect)));
  }

  /** Returns the effects that may have happened, and that no operator has cleared. */
  #listPossible(): Record[] {
    return [...this.#earlier.values()].filter((each) => !this.isCleared(each.runToken) && mayHaveHappened(each));
  }

  /** Returns whether the present code would give the record's work the same key, so that it cannot be repeated. */
  #isKnownByKey({ key, name, placement, begunMs }: Record, effect: Effect): boolean {
    const definition = placement?.keyDefinition ?? "";
    if (!this.#decorated || begunMs >= this.#lostStepMs || this.unreachedRequests.precede(callId(key))) return false;
    if (name === effect.name && definition !== effect.keyDefinition) return false;
    return definitions.has(`${definition.split(".")[0]}/${name}`);
  }

  #isReached({ key, state, placement, endedRevision }: Record): boolean {
    if (this.leftOut.size && this.leftOut.has(callId(key))) return this.#reached.has(key);
    if (this.#reached.has(key) || placement?.inside.split("/").some((id) => this.replayed.has(id))) return true;
    const revision = this.checkpointLoaded ? this.context.message.checkpointRevision : 0n;
    return revision > 0n && state !== RecordState.IN_PROGRESS && endedRevision <= revision;
  }

  #list(): Promise<void> {
    const { connection, message } = this.context;
    const sequence = message.origin === OccurrenceOrigin.TRIGGER ? message.sequence : 0n;
    const isOwn = (each: Record): boolean =>
      each.job === message.job && each.dueWallMs === message.dueWallMs && each.sequence === sequence;
    const list = async (pageToken: string): Promise<Record[]> => {
      const request = { prefix: message.idempotencyKey, pageSize: 1_000, pageToken };
      const page = await persistInRun(this.context, () => connection.unary(DedupService.method.listRecords, request));
      return page.records.filter(isOwn).concat(page.nextPageToken ? await list(page.nextPageToken) : []);
    };
    this.#listing ??= list("").then((records) => {
      for (const { cleared, runToken } of records)
        if (cleared && runToken > this.#clearedToken) this.#clearedToken = runToken;
      this.#keys = new Map(records.map(({ key }) => [callId(key), key]));
      this.#earlier = new Map(records.sort((a, b) => Number(a.begunMs - b.begunMs)).map((each) => [each.key, each]));
    });
    return this.#listing;
  }
}

export function holdError(text: string): RecordUnknown {
  return new RecordUnknown(`${text}. \`tenure explain\` shows how to settle that`, { reason: "RECORD_UNKNOWN" });
}

function count(counts: Map<string, number>, ids: readonly string[], change: number): void {
  for (const id of ids) if (!counts.set(id, (counts.get(id) ?? 0) + change).get(id)) counts.delete(id);
}

function mayHaveHappened({ state, ownerLoss, rejected, placement }: Record): boolean {
  if (state === RecordState.RETRYABLE) return ownerLoss === OwnerLossPolicy.RETRY && !rejected;
  return state !== RecordState.FAILED && !placement?.standsFor;
}

function likeness({ name, placement }: Record, effect: Effect): number {
  const own = effect.digests.split(".");
  const common = placement?.arguments.split(".").filter((each, at) => each === own[at]) ?? [];
  return (name === effect.name ? 1_000 : 0) + common.length;
}

export const show = ({ name, detail }: Described): string => (detail ? `${name} (${detail})` : name);

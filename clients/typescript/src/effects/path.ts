/**
 * Keeps an attempt on the recorded path: a new effect starts only when the attempt has reached every earlier effect
 * that may have happened. Otherwise it is held. Requirement 17 of docs/reference/protocol.md has the rules.
 */

import { setTimeout as delay } from "node:timers/promises";
import { RecordUnknown } from "../errors.js";
import { DedupService, OwnerLossPolicy, type Record, RecordState } from "../generated/tenure/v1/dedup_pb.js";
import { type GetStepResponse, OccurrenceOrigin } from "../generated/tenure/v1/job_pb.js";
import type { RunContext } from "../worker/context.js";
import { callId } from "./keys.js";
import { persistInRun } from "./records.js";
import { ReplayOrder } from "./replays.js";

/** JavaScript does not show whether other tasks can still make progress, so a new effect waits this long for them. */
const QUIET_MS = 15_000;
/** The time after which tasks that were started together have made their first calls. */
export const TOGETHER_MS = 250;
const POLL_MS = 50;
/** The time that a run keeps for reporting that it waits for an approval. */
const REPORT_MS = 5_000;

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
}

type Described = Pick<Record, "name" | "detail">;

interface Effect extends Described {
  key: string;
  decorated: boolean;
  inside: readonly string[];
  keyDefinition: string;
}

/** The record that a call may begin. With `hold`, it is put in doubt with that text, and the effect is not tried. */
export type Admission = { key: string; hold?: string; standsFor?: string };

const ANY_EFFECT: Effect = { key: "", name: "", detail: "", decorated: true, inside: [], keyDefinition: "" };

export class Path {
  /** True once a step could not be stored. Later attempts must then reach the effects that follow. */
  stepNotStored = false;
  checkpointLoaded = false;
  /** The ids of the calls that were answered without their functions. */
  readonly replayed = new Set<string>();
  readonly #order = new ReplayOrder();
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

  noteStepLost(savedMs: bigint): void {
    this.#lostStepMs = Math.min(this.#lostStepMs, Number(savedMs));
    this.#blockers.clear();
  }

  /** Loads a step. If it has a stored result, returns when its turn has come. */
  loadStep(load: () => Promise<Partial<GetStepResponse>>): Promise<Partial<GetStepResponse>> {
    if (!this.context.message.hasPath) return load();
    return this.#order.load(this.#list().then(load), ({ result, savedMs = 0n, position = 0n }) =>
      result && this.#keepsOrder() ? [savedMs, position] : undefined,
    );
  }

  /** Awaits the begin of a record. If that replays an earlier effect, returns when its turn has come. */
  begin<T>(key: string, beginning: Promise<T>): Promise<T> {
    const record = this.#earlier.get(key);
    if (record?.state !== RecordState.COMPLETED || !this.#keepsOrder()) return beginning;
    return this.#order.load(beginning, () => [record.endedMs, record.endedRevision]);
  }

  /** Returns whether the effect has certainly not happened, as far as the earlier attempts have recorded. */
  async isNew(key: string): Promise<boolean> {
    if (this.context.message.hasEffects) await this.#order.load(this.#list(), () => undefined);
    const record = this.#earlier.get(key);
    return !this.#reached.has(key) && (!record || (record.state === RecordState.RETRYABLE && !mayHaveHappened(record)));
  }

  /** Waits until the calls other than `ids` have finished or wait too. A step that does not move is given up. */
  windDown(ids: string[], isActing: () => boolean): Promise<void> {
    const remainingMs = this.context.remainingMs();
    return this.#block(ids, Math.max(remainingMs / 2, remainingMs - REPORT_MS), isActing, (quietMs) => {
      return quietMs >= (this.#isWorking() ? this.#quietMs : TOGETHER_MS);
    });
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
    return { key: turn.key, hold: this.#hold, standsFor: effect.key };
  }

  /** Reaches an effect. If it is new, waits until it may start, or decides to hold the occurrence. */
  async admit(effect: Effect): Promise<Admission> {
    const { key } = effect;
    this.#reached.add(key);
    if (effect.decorated && !this.#decorated) this.#blockers.clear();
    this.#decorated ||= effect.decorated;
    if (!this.applies || !this.context.message.hasEffects) return { key };
    await this.#order.load(this.#list(), () => undefined);
    const own = this.#earlier.get(key);
    if (own && own.state !== RecordState.RETRYABLE) return this.#reach(own);
    await this.#waitForReplays(effect);
    const unreached = [...this.#unreached(effect)];
    if (!unreached.length) return { key };
    const holds = [...this.#earlier.values()].filter(
      (each) => each.placement?.standsFor && !this.#reached.has(each.key),
    );
    const settled = holds.find((hold) => covers(hold, effect, unreached));
    if (settled) this.#reach(settled);
    if (settled) return { key: settled.state === RecordState.COMPLETED ? settled.key : key };
    if (this.#hold) throw holdError(`${show(effect)} did not start either: ${this.#hold}`);
    const likeness = (record: Record) => (record.name === effect.name ? 1_000 : 0) + commonParts(record, effect).length;
    const earlier = unreached.reduce((best, each) => (likeness(each) > likeness(best) ? each : best));
    const missing = unreached.length > 1 ? `${unreached.length} earlier effects, such as` : "the earlier effect";
    const problem = `this attempt has not reached ${missing} ${show(earlier)}, so ${show(effect)} did not start`;
    this.#hold = `${problem}. It may be the same work in another form`;
    return { key, hold: this.#hold, standsFor: earlier.key };
  }

  /** Reaches a record, and the effect that it stands for. */
  #reach({ key, state, error, placement }: Record): Admission {
    this.#reached.add(key);
    if (placement?.standsFor && state === RecordState.COMPLETED) {
      this.#reached.add(placement.standsFor);
      this.replayed.add(callId(placement.standsFor));
    } else if (placement?.standsFor && state === RecordState.UNKNOWN) this.#hold ||= error;
    return { key };
  }

  async #waitForReplays(effect: Effect): Promise<void> {
    const isOver = (quietMs: number) =>
      quietMs >= this.#quietMs || !!this.#hold || !!this.#unreached(effect).next().done;
    const ids = [...effect.inside, callId(effect.key)];
    await this.#block(ids, this.context.remainingMs() / 2, () => this.#isWorking(), isOver);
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
    let [left, quiet, moves] = [mostMs, 0, this.#moves];
    count(this.#blocked, ids, 1);
    for (; left > 0 && this.context.valid && !isOver(quiet); left -= POLL_MS) {
      await delay(POLL_MS);
      quiet = moves !== this.#moves || isBusy() ? 0 : quiet + POLL_MS;
      moves = this.#moves;
    }
    count(this.#blocked, ids, -1);
  }

  #isWorking(): boolean {
    for (const id of this.#open.keys()) if (!this.#blocked.has(id)) return true;
    return false;
  }

  get #quietMs(): number {
    return this.context.connection.quietMs ?? QUIET_MS;
  }

  #keepsOrder(): boolean {
    return this.context.message.hasPath && !this.#unreached(ANY_EFFECT).next().done;
  }

  /** Yields the earlier effects that the attempt must still reach before `effect` may start. */
  *#unreached(effect: Effect): Generator<Record> {
    const [own, ownId] = [this.#earlier.get(effect.key), callId(effect.key)];
    const passed = own && !own.rejected ? own.runToken : 0n;
    const kind = `${effect.keyDefinition}/${effect.name}`;
    const blockers = this.#blockers.get(kind) ?? this.#listBlockers(effect);
    this.#blockers.set(kind, blockers);
    for (const record of blockers) {
      if (this.#isReached(record)) blockers.delete(record);
      else if (record.runToken > passed && !record.placement?.inside.includes(ownId)) yield record;
    }
  }

  #listBlockers(effect: Effect): Set<Record> {
    return new Set(this.#listPossible().filter((each) => !this.#isKnownByKey(each, effect)));
  }

  /** Returns the effects that may have happened, and that no operator has cleared. */
  #listPossible(): Record[] {
    const records = [...this.#earlier.values()];
    const cleared = records.filter((each) => each.cleared);
    const later = records.filter((each) => cleared.every(({ runToken }) => each.runToken >= runToken));
    return later.filter(mayHaveHappened);
  }

  /** Returns whether the present code would give the record's work the same key, so that it cannot be repeated. */
  #isKnownByKey({ name, placement, begunMs }: Record, effect: Effect): boolean {
    const definition = placement?.keyDefinition ?? "";
    if (!this.#decorated || begunMs >= this.#lostStepMs) return false;
    if (name === effect.name && definition !== effect.keyDefinition) return false;
    return definitions.has(`${definition.split(".")[0]}/${name}`);
  }

  #isReached({ key, state, placement, endedRevision }: Record): boolean {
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
      this.#earlier = new Map(records.sort((a, b) => Number(a.begunMs - b.begunMs)).map((each) => [each.key, each]));
    });
    return this.#listing;
  }
}

export function holdError(text: string): RecordUnknown {
  return new RecordUnknown(`${text}. \`tenure explain\` shows how to settle that`, { reason: "RECORD_UNKNOWN" });
}

function count(counts: Map<string, number>, ids: string[], change: number): void {
  for (const id of ids) if (!counts.set(id, (counts.get(id) ?? 0) + change).get(id)) counts.delete(id);
}

function mayHaveHappened({ state, ownerLoss, rejected, placement }: Record): boolean {
  if (state === RecordState.RETRYABLE) return ownerLoss === OwnerLossPolicy.RETRY && !rejected;
  return state !== RecordState.FAILED && !placement?.standsFor;
}

/**
 * Returns whether a settled hold was this call, whose arguments change in every attempt as a clock's would.
 * The call must resemble the hold, and must share nothing with an unreached effect that the hold does not also share.
 */
function covers(hold: Record, effect: Effect, unreached: Record[]): boolean {
  const [own, held, others] = [parts(effect), parts(hold), new Set(unreached.flatMap(parts))];
  if (hold.name !== effect.name || own.some((part) => others.has(part) && !held.includes(part))) return false;
  if (hold.state === RecordState.COMPLETED) {
    const earlier = unreached.find(({ key }) => key === hold.placement?.standsFor);
    return !!earlier && commonParts(hold, earlier).every((part) => own.includes(part));
  }
  const passed = hold.state === RecordState.RETRYABLE && unreached.every(({ runToken }) => runToken <= hold.runToken);
  return passed && own.some((part) => held.includes(part) && !others.has(part));
}

const show = ({ name, detail }: Described): string => (detail ? `${name} (${detail})` : name);
/** Returns the summaries of a call's arguments. */
const parts = ({ detail }: Described): string[] => detail.replace(/[[\]{} ]/g, "").split(",");
const commonParts = (one: Described, other: Described) => parts(one).filter((part) => parts(other).includes(part));

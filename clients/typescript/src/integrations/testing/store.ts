/** The records, steps and journals in memory, which outlive an attempt. */

import { create } from "@bufbuild/protobuf";
import { NotFound, RecordInProgress } from "../../base/errors.js";
import {
  BeginOutcome,
  type BeginRecordRequest,
  type FailRecordRequest,
  type GetRecordRequest,
  OwnerLossPolicy,
  PlacementSchema,
  type Record as RecordMessage,
  RecordSchema,
  RecordState,
} from "../../base/generated/tenure/v1/dedup_pb.js";
import type { GetStepRequest, Run as RunMessage, SaveStepRequest } from "../../base/generated/tenure/v1/job_pb.js";
import { questionOf } from "../../durable/facts.js";
import { PAGE_ITEMS_MAX } from "../../durable/read-ahead.js";

type Step = { result?: Uint8Array; savedMs: bigint; position: bigint };
type Begun = { outcome?: BeginOutcome; record: RecordMessage };

/** The stored progress of one occurrence, by key. */
interface Progress {
  readonly effects: Map<string, RecordMessage>;
  readonly steps: Map<string, Step>;
  readonly pages: Map<string, { result: Uint8Array }>;
  /** The time of the first page, on which all later effects depend. */
  journalSince?: bigint;
}

/** The feature level whose rules the test doubles follow. */
export const FEATURE_LEVEL = 11;
const FULL_RESPONSE_BYTES = 256 * 1024;

const OUTCOMES: Partial<Record<RecordState, BeginOutcome>> = {
  [RecordState.IN_PROGRESS]: BeginOutcome.IN_PROGRESS,
  [RecordState.COMPLETED]: BeginOutcome.COMPLETED,
  [RecordState.FAILED]: BeginOutcome.FAILED,
  [RecordState.UNKNOWN]: BeginOutcome.UNKNOWN,
};

/** If several occurrences have a record of one effect, the first of these states answers. */
const PRECEDENCE = [RecordState.COMPLETED, RecordState.UNKNOWN, RecordState.IN_PROGRESS, RecordState.FAILED];

/** An occurrence is identified by its idempotency key. */
export class Store {
  readonly #occurrences = new Map<string, Progress>();
  /** The records whose attempt follows a try that may have happened. */
  readonly #followers = new WeakSet<RecordMessage>();
  /** Counts the changes. It serves as the revision and as cluster time. */
  #revision = 0n;
  lastToken = 0n;

  of(occurrence: string): Progress {
    const progress = this.#occurrences.get(occurrence) ?? { effects: new Map(), steps: new Map(), pages: new Map() };
    this.#occurrences.set(occurrence, progress);
    return progress;
  }

  erase(occurrence: string): void {
    this.#occurrences.delete(occurrence);
  }

  effects(occurrence: string): RecordMessage[] {
    return [...this.of(occurrence).effects.values()];
  }

  /** Starts an effect's next attempt, or returns the state that prevents it. */
  begin({ key, name, detail, ownerLoss, placement, peek }: BeginRecordRequest, run: RunMessage): Begun {
    const { effects } = this.of(run.idempotencyKey);
    const known = effects.get(key);
    if (known && known.state !== RecordState.RETRYABLE) {
      // An unsettled record names the last run that has met it.
      if (known.state === RecordState.IN_PROGRESS || known.state === RecordState.UNKNOWN) known.runToken = run.token;
      return answerWith(known);
    }

    // With job scope, another occurrence's record can answer. `peek` asks only for that, and begins nothing.
    const others = placement?.jobScope ? this.#listInJob(run, key) : [];
    const other = chooseAnswering(others, run.job);
    if (other) return answerWith(other);
    if (peek) throw new NotFound("no occurrence of the job has made this effect", { reason: "RECORD_NOT_FOUND" });

    // The numbers continue after another occurrence's try that may have happened, so that the client calls its lookup.
    const unclear = others.filter((each) => each.ownerLoss !== OwnerLossPolicy.UNKNOWN && !each.rejected);
    const record = create(RecordSchema, {
      key,
      name,
      detail,
      ownerLoss,
      placement: structuredClone(placement),
      attempt: Math.max(known?.attempt ?? 0, ...unclear.map((each) => each.attempt)) + 1,
      state: RecordState.IN_PROGRESS,
      begunMs: ++this.#revision,
      cleared: known?.cleared && !placement?.standsFor,
      job: run.job,
      dueWallMs: run.dueWallMs,
      sequence: run.sequence,
      runToken: run.token,
    });
    if (known?.placement?.afterLoss) requireOnPath(record, { afterLoss: true });
    this.#keepFirstTry(record, [...(known ? [known] : []), ...(placement?.standsFor ? [] : others)]);
    effects.set(key, record);
    return { outcome: BeginOutcome.NEW, record };
  }

  /** Gives a new attempt the digests and the key of the first try that may have happened, if `records` have one. */
  #keepFirstTry(record: RecordMessage, records: RecordMessage[]): void {
    const tries = records.filter((each) => this.#hasOpenTry(each)).sort((a, b) => Number(a.begunMs - b.begunMs));
    const earlier = tries.find((each) => this.#followers.has(each)) ?? tries[0];
    if (!earlier) return;
    this.#followers.add(record);
    record.placement ??= create(PlacementSchema);
    record.placement.arguments = earlier.placement?.arguments ?? "";
    record.placement.inputs = earlier.placement?.inputs ?? "";
    const firstKey = earlier.firstKey || earlier.key;
    record.firstKey = firstKey === record.key ? "" : firstKey;
  }

  /** Returns whether an effect is retryable, and nobody has ruled out that it has happened. */
  #hasOpenTry(record: RecordMessage): boolean {
    if (record.rejected || record.state !== RecordState.RETRYABLE) return false;
    const followsTry = this.#followers.has(record);
    if (record.placement?.standsFor) return followsTry; // A hold is no try, but it may have replaced the record of one.
    return !record.resolved && (followsTry || record.ownerLoss !== OwnerLossPolicy.UNKNOWN);
  }

  /** Returns the records that the job's other occurrences have for the same effect. */
  #listInJob(run: RunMessage, key: string): RecordMessage[] {
    const suffix = key.slice(run.idempotencyKey.length);
    const records = [...this.#occurrences].flatMap(
      ([occurrence, { effects }]) => effects.get(occurrence + suffix) ?? [],
    );
    return records.filter((each) => each.key !== key && each.job === run.job);
  }

  finish(record: RecordMessage, state: RecordState, outcome: { result?: Uint8Array; error?: string } = {}): void {
    record.endedMs = ++this.#revision;
    if (record.state === RecordState.IN_PROGRESS) record.endedRevision = this.#revision;
    record.state = state;
    record.result = outcome.result ?? new Uint8Array();
    record.error = outcome.error ?? "";
  }

  fail(record: RecordMessage, { error, tookEffect, inDoubt, retryable, rejected }: FailRecordRequest): void {
    if (tookEffect) {
      this.finish(record, RecordState.COMPLETED, { error: error || "its result was not stored" });
    } else if (inDoubt) {
      this.finish(record, RecordState.UNKNOWN, { error });
    } else {
      record.rejected = retryable && rejected;
      this.finish(record, retryable ? RecordState.RETRYABLE : RecordState.FAILED, { error });
    }
  }

  /** Gives a record the outcome that an operator has chosen. */
  resolve(
    record: RecordMessage,
    state: RecordState,
    given: { result?: Uint8Array; error?: string; newPath?: boolean } = {},
  ): void {
    const { standsFor = "", wholePath = false } = record.placement ?? {};
    record.rejected = false;
    record.resolved = true;
    // `cleared` means that the operator accepts the new path, so earlier effects need not be reached.
    if (wholePath) record.cleared = state !== RecordState.FAILED && questionOf(record) === "path";
    else if (standsFor && state === RecordState.RETRYABLE) record.cleared = given.newPath ?? false;
    // A hold that is completed without a result gets the result of the effect that it stands for.
    const earlier = [...this.#occurrences.values()].map((each) => each.effects.get(standsFor)).find(Boolean);
    const areBothCompleted = state === RecordState.COMPLETED && earlier?.state === RecordState.COMPLETED;
    const inheritsResult = areBothCompleted && !given.result?.length && !wholePath;
    this.finish(record, state, inheritsResult ? earlier : given);
  }

  /** Applies the policy for a lost owner to the occurrence's running effects. */
  loseOwner(occurrence: string): void {
    for (const record of this.effects(occurrence)) {
      if (record.state !== RecordState.IN_PROGRESS) continue;
      this.finish(record, record.ownerLoss === OwnerLossPolicy.UNKNOWN ? RecordState.UNKNOWN : RecordState.RETRYABLE);
    }
  }

  /** Returns a step or a page of the journal. With `pageStart`, it adds others of its kind from that index. */
  getStep(run: RunMessage, { key, pageStart }: GetStepRequest): object {
    const { steps, pages } = this.of(run.idempotencyKey);
    const list = pages.has(key) ? pages : steps;
    const answer = list.get(key) ?? {};
    if (pageStart === undefined) return answer;
    const pageKeys = [...list.keys()].slice(pageStart, pageStart + PAGE_ITEMS_MAX);
    return { ...answer, page: fillPage(list, pageKeys, key), stepCount: list.size };
  }

  getRecord(run: RunMessage, { key, pageKeys }: GetRecordRequest): object {
    const { effects } = this.of(run.idempotencyKey);
    const record = effects.get(key);
    if (!record) throw new NotFound("there is no record of this key", { reason: "RECORD_NOT_FOUND" });
    return { record, page: fillPage(effects, pageKeys, key) };
  }

  /** Saves a step or a page of the journal. The first stored result of a step is kept. */
  saveStep(run: RunMessage, { key, result, notStored, journalPage }: SaveStepRequest): void {
    const { steps, pages } = this.of(run.idempotencyKey);
    if (journalPage) {
      const startsNewJournal =
        journalPage === 1 && Buffer.compare(pages.get(key)?.result ?? new Uint8Array(), result) !== 0;
      if (startsNewJournal) pages.clear();
      pages.set(key, { result });
      this.of(run.idempotencyKey).journalSince ??= ++this.#revision;
      return;
    }
    const before = steps.get(key);
    if (before?.result) return;
    // A step that was saved without its result keeps its position when it gets one.
    const position = before?.position ?? BigInt(steps.size);
    steps.set(key, { result: notStored ? undefined : result, savedMs: ++this.#revision, position });
  }

  /** Removes an occurrence's steps and its journal, as a cluster does that needs their space. */
  evictSteps(occurrence: string): void {
    const progress = this.of(occurrence);
    const times = [...progress.steps.values()].map((step) => step.savedMs).concat(progress.journalSince ?? []);
    const [first] = times.sort((a, b) => Number(a - b));
    if (first) requireEffectsAfter(progress, first);
    progress.steps.clear();
    progress.pages.clear();
    progress.journalSince = undefined;
  }

  /** Removes a step and those that were saved after it, as `job retry --from-step` does. */
  dropSteps(occurrence: string, firstKey: string): void {
    const progress = this.of(occurrence);
    const first = (progress.steps.get(firstKey) as Step).savedMs;
    requireEffectsAfter(progress, first);
    for (const [key, step] of progress.steps) if (step.savedMs >= first) progress.steps.delete(key);
  }

  saveCheckpoint(run: RunMessage, state: Uint8Array): void {
    const hasChanged = Buffer.compare(run.checkpoint, state) !== 0;
    if (hasChanged || !run.checkpointRevision) run.checkpointRevision = ++this.#revision;
    run.checkpoint = state;
  }
}

/** Returns the items of the first `pageKeys`, until the response is full. The requested item has only its key there. */
function fillPage(items: Map<string, { result?: Uint8Array }>, pageKeys: string[], requestedKey: string): object[] {
  const page: object[] = [];
  let bytes = items.get(requestedKey)?.result?.length ?? 0;
  for (const key of pageKeys) {
    if (bytes >= FULL_RESPONSE_BYTES) break;
    const item = key === requestedKey ? undefined : items.get(key);
    page.push({ ...item, key });
    bytes += item?.result?.length ?? 0;
  }
  return page;
}

/** Returns the record of another occurrence that answers for an effect, if any. Throws if that record is in doubt. */
function chooseAnswering(others: RecordMessage[], job: string): RecordMessage | undefined {
  const [other] = PRECEDENCE.flatMap((state) => others.filter((each) => each.state === state));
  if (other?.state !== RecordState.UNKNOWN) return other;
  const message = `the effect is in doubt in another occurrence of job ${job}`;
  throw new RecordInProgress(message, { reason: "EFFECT_CLAIMED", facts: { cause: "doubt" } });
}

/** Answers with an existing record. One that is done without a stored result is reported as FAILED. */
function answerWith(record: RecordMessage): Begun {
  const hasNoResult = record.state === RecordState.COMPLETED && record.error;
  return { outcome: hasNoResult ? BeginOutcome.FAILED : OUTCOMES[record.state], record };
}

/** Makes later attempts reach the effects that may rest on a step saved at `lostMs`, and all those without a key. */
function requireEffectsAfter({ effects, steps }: Progress, lostMs: bigint): void {
  for (const record of effects.values()) {
    const mayBeInsideStep = Boolean(record.placement?.inside) && steps.size > 0;
    const endedBeforeStep = record.endedRevision !== 0n && record.endedRevision <= lostMs;
    const afterLoss = mayBeInsideStep || !endedBeforeStep;
    if (afterLoss || !record.placement?.keyDefinition) requireOnPath(record, { afterLoss });
  }
}

/** Makes later attempts reach an effect, as if it were decorated and had no key. */
function requireOnPath(record: RecordMessage, { afterLoss }: { afterLoss: boolean }): void {
  record.placement ??= create(PlacementSchema);
  const { placement } = record;
  if (placement.wholePath) return; // A hold of the path is no effect, and no call can reach it.
  placement.decorated = true;
  placement.keyDefinition = "";
  placement.afterLoss ||= afterLoss;
  // A hold that was settled as completed now counts as an effect of its own.
  if (record.state === RecordState.COMPLETED) placement.standsFor = "";
}

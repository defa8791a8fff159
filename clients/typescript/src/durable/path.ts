/**
 * The driver of the recorded path: lists the earlier effects, and does the waiting that decisions.ts asks for.
 *
 * A new effect waits while other calls are running, and then for a quiet period, so that concurrent tasks can replay.
 *
 * The *recorded path* is the effects of earlier attempts. decisions.ts says how an attempt reaches them.
 */

import { setTimeout as delay } from "node:timers/promises";
import { now } from "../base/clock.js";
import { forgetClasses } from "../base/codec/error-classes.js";
import { callId } from "../base/codec/keys.js";
import { RecordUnknown } from "../base/errors.js";
import { DedupService, type Record } from "../base/generated/tenure/v1/dedup_pb.js";
import { OccurrenceOrigin } from "../base/generated/tenure/v1/job_pb.js";
import type { RunContext } from "../jobs/context.js";
import { persistInRun } from "../jobs/context.js";
import { addToCounts } from "../jobs/waits.js";
import { reloadListeners } from "../session/reloads.js";
import { decideEffect, decideLostTurn } from "./decisions.js";
import { type EffectCall, Facts, mayHaveHappened, type Named } from "./facts.js";
import { EffectScan } from "./read-ahead.js";

/** JavaScript does not show whether other tasks can still make progress, so a new effect waits this long for them. */
const QUIET_MS = 15_000;
/** The time after which tasks that were started together have made their first calls. */
export const TOGETHER_MS = 250;
const POLL_MS = 50;
/** Hundreds of effects may wait for minutes. */
const SLOW_POLL_MS = 1_000;
const FAST_POLLERS_MAX = 20;
/** The time that a run keeps for reporting that it waits for an approval. */
const REPORT_MS = 5_000;

/** "SOURCE/NAME" for each effect with a key that this process has defined. A key's definition starts with its source. */
export const definitions = new Set<string>();
/** The definitions of this iteration of the event loop, which belong to the modules that are being evaluated. */
const newest = new Set<string>();

export function addDefinition(definition: string): void {
  if (!newest.size) setImmediate(() => newest.clear());
  definitions.add(definition);
  newest.add(definition);
}

// Forgets what older code has defined, because a reload may have renamed it. This can only cause more holds.
reloadListeners.add(() => {
  for (const each of definitions) if (!newest.has(each)) definitions.delete(each);
  forgetClasses();
});

function isDefined(name: string, keyDefinition: string): boolean {
  const [source] = keyDefinition.split(".");
  return definitions.has(`${source}/${name}`);
}

/** With `hold`, a call's record is put in doubt with that text, and the effect is not tried. */
export type Admission = { hold?: string; standsFor?: string; holdsPath?: boolean };

interface Wait {
  /** The calls that wait. */
  ids: string[];
  /** The wait ends when the run has only this much time left. */
  reserveMs: number;
  isBusy: () => boolean;
  /** Gets the time for which no call has ended or been busy. */
  isOver: (quietMs: number) => boolean;
}

export class Path {
  readonly facts: Facts;
  readonly effectScan: EffectScan;
  /** True once a step could not be stored. Later attempts must then reach the effects that follow. */
  stepNotStored = false;
  /** The order of replays must never cause a hold, so they count as work. */
  hasQueuedOutcomes = false;
  /** How many calls wait, or enclose one that does, by id. */
  readonly #blocked = new Map<string, number>();
  #listing: Promise<void> | undefined;
  #endedCalls = 0;
  #isWindingDown = false;

  constructor(private readonly context: RunContext) {
    this.facts = new Facts(context.message, callId, isDefined);
    this.effectScan = new EffectScan(context);
  }

  /** Encloses all the work of one call, including its replay. */
  whileOpen<T>(key: string, work: () => Promise<T>): Promise<T> {
    const ids = [callId(key)];
    addToCounts(this.facts.open, ids, 1);
    return work().finally(() => {
      addToCounts(this.facts.open, ids, -1);
      this.#endedCalls++;
    });
  }

  /** Keeps waiting calls from counting as work that may still reach an effect. */
  whileBlocked(ids: readonly string[], waiting: Promise<void>): Promise<void> {
    addToCounts(this.#blocked, ids, 1);
    return waiting.finally(() => addToCounts(this.#blocked, ids, -1));
  }

  /** Returns the last run's token for each effect that may have happened, by its id. */
  async listHappened(): Promise<Map<string, number>> {
    if (this.context.message.hasEffects) await this.#loadEffects();
    const records = [...this.facts.effects.values()].filter(mayHaveHappened);
    return new Map(records.map((each) => [callId(each.key), Number(each.runToken)]));
  }

  /** Returns whether the effect has certainly not happened, as far as the earlier attempts have recorded. */
  async isNotDone(key: string): Promise<boolean> {
    if (this.context.message.hasEffects) await this.#loadEffects();
    return this.facts.isNotDone(key);
  }

  /** Reaches an effect. If it is new, waits until it may start or has to be held. */
  async admit(call: EffectCall): Promise<Admission> {
    const { facts } = this;
    facts.noteCall(call);
    if (!this.context.message.hasEffects) return {};
    await this.#loadEffects();
    facts.noteRecord(call.key);
    if (decideEffect(facts, call, { mayWait: true }).action === "replay") return {};
    await this.#waitForReplays(call);
    const { action, why, about, holdsPath } = decideEffect(facts, call, { mayWait: false });
    if (action === "stop") throw holdError(why);
    if (holdsPath) return { hold: why, holdsPath };
    return action === "hold" ? this.#hold(why, about) : {};
  }

  /** Returns the effect's place on the path, for later attempts. */
  place(call: EffectCall & { hasJobScope?: boolean; inputs?: string }, standsFor = "") {
    // A step that was not stored may answer differently in a later attempt, which must then reach this effect.
    // Recording the effect without a key definition enforces that.
    const keyDefinition = this.stepNotStored ? "" : call.keyDefinition;
    return {
      decorated: true,
      keyDefinition,
      inside: call.inside.join("/"),
      standsFor,
      arguments: call.digests,
      inputs: call.inputs,
      afterLoss: this.stepNotStored,
      jobScope: call.hasJobScope,
    };
  }

  /** Returns a hold if a turn that has no stored response was followed by effects. `lostMs` is 0 if it is unknown. */
  async findLostTurn(turn: Named, loopKey: string, lostMs: bigint): Promise<Admission | undefined> {
    if (!this.context.message.hasPath) return undefined;
    await this.#loadEffects();
    const { action, why, about } = decideLostTurn(this.facts, turn, callId(loopKey), lostMs);
    return action === "hold" ? this.#hold(why, about) : undefined;
  }

  /** Takes the attempt's one hold, and returns it for the call's record. */
  #hold(why: string, about: Record | undefined): Admission {
    this.facts.hold = why;
    return { hold: why, standsFor: about?.key };
  }

  /** Waits until the calls other than `ids` have finished or wait too. Only the first request's wait is shown. */
  windDown(ids: string[], isActing: () => boolean): Promise<void> {
    const { callLog, waits } = this.context;
    return waits.paused(() => {
      const waiting = this.#waitForOthers(ids, isActing);
      if (this.#isWindingDown) return waiting;
      this.#isWindingDown = true;
      return callLog.waiting("steps", waiting, QUIET_MS);
    });
  }

  /** Gives up a step or a queued call only when patience has ended, and nothing has moved for a quiet period. */
  #waitForOthers(ids: string[], isActing: () => boolean): Promise<void> {
    const { waits } = this.context;
    const patience = waits.startPatience();
    let workedAt = Number.NEGATIVE_INFINITY;
    return this.#wait({
      ids,
      // Keep time for the report, but no more than half of what is left.
      reserveMs: Math.min(REPORT_MS, this.context.untilDeadlineMs() / 2),
      isBusy: isActing,
      isOver: (quietMs) => {
        const isWorking = this.isWorking();
        if (isWorking || waits.hasQueued || waits.hasSentRequest) workedAt = now();
        if (isWorking && quietMs >= this.quietMs && waits.isDeadlocked) return true;
        // A task that has left a queue needs a moment to come to its call.
        if (now() - workedAt < TOGETHER_MS && patience.lasts()) return false;
        return quietMs >= (isWorking ? this.quietMs : TOGETHER_MS);
      },
    });
  }

  /** Waits until no call has worked for `ms`, or the run has ended. */
  waitUntilQuiet(ms: number, isBusy: () => boolean): Promise<void> {
    return this.#wait({
      ids: [],
      reserveMs: 0,
      isBusy: () => this.isWorking() || isBusy(),
      isOver: (quietMs) => quietMs >= ms,
    });
  }

  /** Waits while other tasks may still reach the earlier effects, for at most half of the run's remaining time. */
  async #waitForReplays(call: EffectCall): Promise<void> {
    const mustWait = () => decideEffect(this.facts, call, { mayWait: true }).action === "wait";
    const { waits } = this.context;
    const patience = waits.startPatience();
    const wait: Wait = {
      ids: [...call.inside, callId(call.key)],
      reserveMs: this.context.untilDeadlineMs() / 2,
      isBusy: () => this.isWorking() || ((waits.hasQueued || waits.hasSentRequest) && patience.lasts()),
      isOver: (quietMs) => quietMs >= this.quietMs || !mustWait(),
    };
    if (mustWait()) await waits.paused(() => this.#wait(wait));
    this.context.throwIfEnded();
  }

  /** Polls until `isOver`, `reserveMs` or the end of the run. Meanwhile the calls in `ids` do not count as working. */
  async #wait({ ids, reserveMs, isBusy, isOver }: Wait): Promise<void> {
    // Count the polls instead of reading a clock, so that a frozen process does not use up its quiet period.
    let quietMs = 0;
    let waitedMs = 0;
    addToCounts(this.#blocked, ids, 1);
    while (this.context.valid && this.context.untilDeadlineMs() > reserveMs && !isOver(quietMs)) {
      const endedBefore = this.#endedCalls;
      const pollMs = waitedMs >= SLOW_POLL_MS && this.#blocked.size > FAST_POLLERS_MAX ? SLOW_POLL_MS : POLL_MS;
      await delay(pollMs);
      waitedMs += pollMs;
      const hasMoved = this.#endedCalls !== endedBefore || this.hasQueuedOutcomes || isBusy();
      quietMs = hasMoved ? 0 : quietMs + pollMs;
    }
    addToCounts(this.#blocked, ids, -1);
  }

  /** Returns whether any open call is not waiting, and so may still reach an effect. */
  isWorking(): boolean {
    for (const id of this.facts.open.keys()) if (!this.#blocked.has(id)) return true;
    return false;
  }

  get quietMs(): number {
    return this.context.connection.quietMs ?? QUIET_MS;
  }

  #loadEffects(): Promise<void> {
    this.#listing ??= listEffects(this.context).then((records) => {
      this.facts.loadEffects(records);
      this.effectScan.expect(records);
    });
    return this.#listing;
  }
}

/** Lists the effects of a run's occurrence. */
async function listEffects(context: RunContext): Promise<Record[]> {
  const { connection, message } = context;
  const sequence = message.origin === OccurrenceOrigin.TRIGGER ? message.sequence : 0n;
  // The prefix can also match the keys of other occurrences.
  const isOwn = (each: Record): boolean =>
    each.job === message.job && each.dueWallMs === message.dueWallMs && each.sequence === sequence;
  const records: Record[] = [];
  let pageToken = "";
  do {
    const request = { prefix: message.idempotencyKey, pageSize: 1_000, pageToken };
    const page = await persistInRun(context, () => connection.unary(DedupService.method.listRecords, request));
    for (const record of page.records) if (isOwn(record)) records.push(record);
    pageToken = page.nextPageToken;
  } while (pageToken);
  return records;
}

export function holdError(text: string): RecordUnknown {
  return new RecordUnknown(`${text}. \`tenure job held\` shows how to settle that`, { reason: "RECORD_UNKNOWN" });
}

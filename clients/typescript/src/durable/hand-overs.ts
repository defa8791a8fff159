/**
 * Ends the attempt of a stopping replica between two calls, so that another replica continues it.
 *
 * New work waits here until the calls that have begun are over. The run is then aborted, as for an approval, because a
 * handler can catch any error. If a replay might not come to the same point, the work starts after all.
 */

import { once } from "node:events";
import { decodeError } from "../base/codec/exceptions.js";
import { callId } from "../base/codec/keys.js";
import { RunEnded } from "../base/errors.js";
import { HANDED_OVER } from "../base/suspensions.js";
import type { RunContext } from "../jobs/context.js";
import type { Calls } from "../jobs/unawaited.js";
import type { Approvals } from "./approvals.js";
import type { Call, OpenCall } from "./calls.js";
import { type Facts, show } from "./facts.js";
import { type Entry, hasFailed } from "./journal/entries.js";
import type { Path } from "./path.js";
import { TOGETHER_MS } from "./path.js";
import type { Replay } from "./replay.js";

/** The time that other tasks get to come from plain code to their next call, so that the journal names it too. */
const OTHER_TASKS_MS = 1_000;

interface Waiting {
  readonly journaled: OpenCall;
  readonly description: Call<unknown>["description"];
  readonly inside: readonly string[];
}

/** The part of `RunState` that decides whether an attempt can stop. */
interface StoppingRun {
  readonly context: RunContext;
  readonly calls: Calls;
  readonly path: Path;
  readonly replay: Replay;
  readonly approvals: Approvals;
  readonly scope: { readonly inside: readonly string[] };
  readonly facts: Facts;
  readonly hasStoppedEffects: boolean;
}

export class HandOver {
  /** True once the handler has called `effect()` or an adapter. Other handlers may not expect a replay. */
  isExpected = false;
  /** True if a step has changed its arguments, which a replay would not do. */
  hasUnstoredChanges = false;
  /** The name of the call before which the attempt has stopped. */
  stoppedBefore: string | undefined;
  #waiting: Waiting[] = [];
  #deciding: Promise<void> | undefined;

  constructor(private readonly state: StoppingRun) {}

  /** Like `admit`, but asks for the hand-over early if the effect may not end in time. */
  admitEffect(call: Call<unknown>, journaled: OpenCall): Promise<void> {
    const { context, scope } = this.state;
    if (context.durations.mayOutlastReplica(call.name) && !context.effects.encloses(scope.inside)) context.handOver();
    return this.admit(call, journaled);
  }

  /** Returns when a call's new work may start, or throws `RunEnded`. */
  async admit({ description, shown, isWrapper }: Call<unknown>, journaled: OpenCall): Promise<void> {
    const { context, scope } = this.state;
    const { inside } = scope;
    const isInternalStep = !shown || isWrapper;
    if (isInternalStep) return;
    // An effect that has begun must finish, and so must the calls inside it.
    if (context.effects.encloses(inside)) return;
    const ids = [...inside, journaled.entry.call];
    // The first call to arrive starts the decision, and later ones wait for the same one.
    if (context.valid && (this.#deciding || this.#isPossible())) {
      this.#waiting.push({ journaled, description, inside });
      this.#deciding ??= this.#decide();
      await this.#waitForDecision(ids);
    }
    if (!context.isOverdue) return;
    // The shutdown waits only for the open effects, and then aborts the run. No new work starts until then.
    if (!context.signal.aborted) await once(context.signal, "abort");
    context.throwIfEnded();
  }

  /**
   * Delays saving the step with `key`, or a checkpoint, while a call inside it waits for the hand-over. The handler may
   * have stopped awaiting that call, and a replay of the saved state would skip it.
   */
  async beforeSaving(key?: string): Promise<void> {
    const { context, scope } = this.state;
    const isCheckpointAfterHandOver = this.stoppedBefore && !key;
    if (isCheckpointAfterHandOver) context.throwIfEnded();
    if (!this.#deciding || context.effects.encloses(scope.inside)) return;
    if (key) {
      const stepId = callId(key);
      const enclosesWaitingCall = this.#waiting.some((call) => call.inside.includes(stepId));
      if (enclosesWaitingCall) await this.#waitForDecision([...scope.inside, stepId]);
    } else if (this.#waiting.length) {
      await this.#waitForDecision([...scope.inside]); // A checkpoint covers every call before it.
    }
  }

  /** Waits for `#decide`. Throws `RunEnded` unless the run continues here. */
  async #waitForDecision(ids: string[]): Promise<void> {
    if (this.#deciding) await this.state.path.whileBlocked(ids, this.#deciding);
    if (this.stoppedBefore)
      throw new RunEnded(`the run is handed over before ${this.stoppedBefore}`, { reason: "HANDED_OVER" });
    this.state.context.throwIfEnded();
  }

  /** Returns whether a hand-over is wanted, and a replay on another replica would come to the same point. */
  #isPossible(): boolean {
    const { context, replay, approvals, facts, hasStoppedEffects } = this.state;
    if (!context.shouldHandOver) return false;
    const expectsReplay = this.isExpected || context.message.hasPath;
    if (!expectsReplay) return false;
    if (replay.whyUnreplayable || this.hasUnstoredChanges) return false;
    // Such an attempt must end with its own report: a hold, or a request for approval.
    if (facts.doubts.size || hasStoppedEffects || approvals.requests.size) return false;
    return this.#canReplayErrors();
  }

  /** Returns whether a replay would throw every error that the handler has got, and may have acted on. */
  #canReplayErrors(): boolean {
    const { context, replay } = this.state;
    const recovered = replay.journal.findRecovered();
    const isReplayed = (each: Entry): boolean => {
      // A model request's error is not stored, so it is harmless only if a retry has succeeded.
      if (each.request) return recovered.has(each);
      return decodeError(each.error, this.state, (part) => new Error(part)) !== undefined;
    };
    // A call that has thrown stays "open" if the journal does not keep its error.
    const hasUnrecorded = context.valid && [...replay.thrown.values()].flat().some((each) => each.outcome === "open");
    if (hasUnrecorded) return false;
    return replay.journal.listOwn().filter(hasFailed).every(isReplayed);
  }

  /** Lets the running calls finish. Then aborts the run for the hand-over, or lets the waiting calls start. */
  async #decide(): Promise<void> {
    const { context, calls, path, replay } = this.state;
    const { journal } = replay;
    const isBusy = () => context.effects.size > 0 || calls.hasCommand;
    await path.waitUntilQuiet(journal.isConcurrent ? OTHER_TASKS_MS : TOGETHER_MS, isBusy);

    // "stopped" is this process's own shutdown, after which the run can still be reported.
    const isStillOurs = context.valid || context.cause === "stopped";
    const canStop = isStillOurs && this.#isPossible() && !context.unfinished.size;
    if (canStop && (await this.#commitStops())) {
      this.stoppedBefore = this.#waiting[0]?.description.name;
      context.abort(HANDED_OVER);
    } else {
      for (const { journaled } of this.#waiting) journal.forgetStop(journaled.entry.group);
    }
    this.#waiting = [];
    this.#deciding = undefined;
  }

  /** Commits where the attempt stops. Returns false if that has failed. */
  async #commitStops(): Promise<boolean> {
    const { replay } = this.state;
    // Further calls can arrive during a commit.
    let notedCount = 0;
    while (notedCount < this.#waiting.length) {
      notedCount = this.#waiting.length;
      for (const { journaled, description } of this.#waiting) {
        replay.journal.noteStop(journaled.entry.group, show(description));
        journaled.bindEarlierErrors();
      }
      const isSaved = await replay.save().catch(() => false);
      if (!isSaved) return false;
    }
    return true;
  }
}

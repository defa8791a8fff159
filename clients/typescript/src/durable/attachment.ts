/** Attaches durable calls to a run. That can happen at any point of its handler. */

import { describe } from "../base/descriptions.js";
import { RecordUnknown } from "../base/errors.js";
import type { RunContext } from "../jobs/context.js";
import { type CurrentRun, currentRun } from "../jobs/current.js";
import type { Durable, Suspension } from "../jobs/extensions.js";
import { checkSuccess, chooseRequests, closeJournal, explainWithheld } from "./endings.js";
import { CHECKPOINT } from "./facts.js";
import { giveUp } from "./oversized.js";
import { RunState } from "./state.js";

export interface DurableRun extends CurrentRun {
  state: RunState;
}

/** Returns the state of a run's durable calls, which the first call creates. */
export function attach(context: RunContext): RunState {
  context.durable ??= new Attachment(context);
  return (context.durable as Attachment).state;
}

/** Returns the run of the calling code, with that state. */
export function currentDurableRun(): DurableRun | undefined {
  const run = currentRun.getStore();
  return run && { ...run, state: attach(run.context) };
}

class Attachment implements Durable {
  readonly state: RunState;

  constructor(context: RunContext) {
    this.state = new RunState(context, context.calls, context.costs);
    if (context.hasReadCheckpoint) this.noteCheckpointLoaded();
  }

  get hasRequests(): boolean {
    return this.state.approvals.requests.size > 0;
  }

  get isPollingInStep(): boolean {
    const { observer, replay } = this.state;
    return observer.hasReplayedPoll && !observer.hasPerformed && !replay.replayedErrors.size;
  }

  get isInsideEffect(): boolean {
    return this.state.context.effects.encloses(this.state.scope.inside);
  }

  get oversizedRepeat(): string {
    return this.state.facts.oversizedRepeat;
  }

  get keptError(): string {
    return this.state.keptError;
  }

  get firstOccurrence(): string {
    return this.state.scope.journaled?.firstOccurrence ?? "";
  }

  get metDoubt(): Error | undefined {
    const error = this.state.findRejection()?.error;
    return error instanceof RecordUnknown ? error : undefined;
  }

  get isWorking(): boolean {
    return this.state.path.isWorking();
  }

  noteCheckpointLoaded(): void {
    this.state.facts.noteCheckpointLoaded();
  }

  noteHandlerThrew(): void {
    this.state.replay.handlerEnded = this.state.replay.journal.events;
  }

  throwIfStopped(what: string): void {
    this.state.throwIfStopped(what);
  }

  async beforeCheckpoint(): Promise<void> {
    this.state.unfinished.throwIfAny();
    await this.state.handOver.beforeSaving();
    await this.state.replay.saveBypassed(CHECKPOINT);
  }

  reject(error: unknown): void {
    this.state.reject(error, error);
  }

  checkSuccess(): Promise<void> {
    this.state.throwIfRejected();
    return checkSuccess(this.state);
  }

  async close(failure: { error: unknown } | undefined): Promise<Suspension | undefined> {
    const { state } = this;
    const { context, handOver, replay } = state;
    const requests = context.interrupted ? [] : chooseRequests(state);
    const closing = closeJournal(state, failure, context.providers);
    state.stepScan.close();
    state.path.effectScan.close();
    const isUncounted = await closing;

    if (requests.length) return { kind: "waiting", requests };
    if (this.hasRequests) {
      // They are withheld until a replay has come to the same ones (endings.ts).
      if (isUncounted) return { kind: "replayed", text: `replays before it asks, because ${replay.whyUnreplayable}` };
      return { kind: "withheld", text: explainWithheld(state) };
    }
    if (handOver.stoppedBefore) return { kind: "handedOver", text: `before ${handOver.stoppedBefore}` };
    if (isUncounted) return { kind: "replayed", text: "replayed the errors that an earlier attempt had caught" };
    const final = failure && !context.interrupted && (await giveUp(state, failure.error));
    return final ? { kind: "oversized", text: describe(final) } : undefined;
  }
}

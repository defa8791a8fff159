/** The part of a run that its steps, effects and costs use. */

import type { EffectDurations } from "../base/effect-durations.js";
import { AgentClosed, RunEnded, SessionLost } from "../base/errors.js";
import type { Run as RunMessage } from "../base/generated/tenure/v1/job_pb.js";
import type { Logger } from "../base/log.js";
import { persist } from "../session/connection/requests.js";
import type { Connection, Session } from "../session/connection/types.js";
import type { Costs, Durable, ProviderErrors } from "./extensions.js";
import type { OpenEffects } from "./open-effects.js";
import type { CallLog } from "./reporting/call-log.js";
import type { SeenStops } from "./seen-stops.js";
import type { Calls } from "./unawaited.js";
import type { Waits } from "./waits.js";

export interface RunContext {
  readonly connection: Connection;
  readonly session: Session;
  readonly message: RunMessage;
  readonly log: Logger;
  readonly callLog: CallLog;
  readonly calls: Calls;
  readonly costs: Costs;
  readonly waits: Waits;
  readonly seenStops: SeenStops;
  readonly providers: ProviderErrors;
  /** Set by the run's first step or effect, or before its handler if the occurrence has a recorded path. */
  durable: Durable | undefined;
  /** The open recorded streams and idempotent calls. They may be waiting for new work, and must not be cut off. */
  readonly unfinished: Set<object>;
  /** The user's function, once it is called. */
  readonly handler: unknown;
  readonly hasReadCheckpoint: boolean;
  readonly hasNewCheckpoint: boolean;
  readonly interrupted: boolean;
  readonly effects: OpenEffects;
  readonly durations: EffectDurations;
  /** True if this replica is stopping, and the cluster would let another one continue the run. */
  readonly shouldHandOver: boolean;
  /** When the attempt began, on the clock of `now`. */
  readonly receivedAt: number;
  /** True if a shutdown waits only for the open effects, so that no other call may start. */
  readonly isOverdue: boolean;
  /** Aborts with `RunEnded` when the handler must stop. */
  readonly signal: AbortSignal;
  /** The handler's own signal, which may first let open effects finish. */
  readonly cancellation: AbortSignal;
  /** Why the handler must stop, once it must. */
  readonly cause?: string | undefined;
  /** True if the handler may act now. */
  readonly valid: boolean;
  /** Returns how long the run is certain to belong to this agent. This includes the grace period of an interrupt. */
  remainingMs(): number;
  /** Returns how long the run has if its session is renewed. Waits use this, because `remainingMs` is at most a TTL. */
  untilDeadlineMs(): number;
  /** Returns the error unless the handler may act now. This reads the clock, so it is right after a blocked loop. */
  findStop(): RunEnded | undefined;
  /** Throws that error, and notes that the calling code has seen the stop. */
  throwIfEnded(): void;
  /** Asks the run to stop before its next new call. */
  handOver(): void;
  /** Makes the handler stop. */
  abort(cause: string): void;
  /** Delays the run's report until `work` has settled, so that the next attempt cannot overlap it. */
  track<T>(work: Promise<T>): Promise<T>;
}

/** Rethrows the error of a run's call. The loss of the session becomes `RunEnded`. */
export function throwAsRunEnded(error: unknown): never {
  if (!(error instanceof SessionLost || error instanceof AgentClosed)) throw error;
  throw new RunEnded(`the run has ended: ${error.message}`, { reason: error.reason, cause: error });
}

/** Repeats a call of a run for as long as the run lasts. */
export function persistInRun<T>(context: RunContext, call: () => Promise<T>): Promise<T> {
  return persist(context.session, call, () => context.remainingMs() > 0).catch(throwAsRunEnded);
}

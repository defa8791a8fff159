/** The options that define a job. `tenure job show` prints the defaults. Choices are spelled as in job files. */

import type { Duration } from "../../base/durations.js";

/** A duration of `Infinity` means the option's maximum. Money is in dollars. */
export interface SpecOptions {
  /** The person or team responsible for the job. Required. */
  owner?: string;
  /** The page to read when the job fails. Required. */
  runbookUrl?: string;
  description?: string;
  /**
   * A cron expression, `"@hourly"`, `"every 10m"`, or a time to run once: a Date, or text such as `"2040-01-31 09:00"`,
   * which is local to `zone` unless it has an offset. Without a schedule, the job waits for triggers.
   */
  schedule?: string | Date;
  /**
   * The time from which an interval counts, forwards and backwards.
   * Without it, a new interval counts from `start`, or else from today's midnight in `zone`. Only a changed `start` in
   * the future moves it later. In `agent.job`, an `anchor` of "now" would move it at every restart.
   */
  anchor?: Date | string;
  /** The time zone of the schedule, such as "Europe/Berlin". Defaults to UTC. */
  zone?: string;
  /** Days or periods without due times: "2026-12-25", "12-25" (every year), "2026-12-24 18:00/2026-12-27 06:00". */
  exclude?: readonly string[];
  /** The handling of due times at daylight saving changes. Defaults to "vixie". */
  dstPolicy?: "vixie" | "skip" | "twice" | "shift";
  /** The job is not due before this time. Text is read as in `schedule`, also for `anchor` and `end`. */
  start?: Date | string;
  /** The job is not due at or after this time. */
  end?: Date | string;
  /** The largest offset that is added to each due time to spread load. */
  jitter?: Duration;
  /** The due times to catch up after an outage of the sidecars. "all" needs `catchUpMax`. */
  misfirePolicy?: "skip" | "latest" | "all";
  /** The maximum number of due times to catch up, from 1 to 1,000. */
  catchUpMax?: number;
  /** Due times older than this are not caught up. Defaults to one hour, or the time of `catchUpMax` periods. */
  catchUpWindow?: Duration;
  /**
   * The time to start, or to continue after deferrals, before an occurrence is missed. Defaults to one hour, or a longer
   * `catchUpWindow`.
   */
  startingDeadline?: Duration;
  /** The handling of a due time while a run is unfinished. "allow" needs `concurrentMax`. */
  overlapPolicy?: "skip" | "buffer_one" | "buffer_all" | "cancel_running" | "allow";
  /** The maximum number of occurrences that "buffer_all" queues. Defaults to 100. */
  bufferMax?: number;
  /** The maximum number of concurrent runs with the overlap policy "allow". */
  concurrentMax?: number;
  /** The longest time that a run may take. Defaults to one hour. */
  runTimeout?: Duration;
  /** The time that an interrupted run has to stop. Defaults to 10 seconds. */
  interruptGrace?: Duration;
  /** "at_least_once" repeats a run whose outcome is unknown. "at_most_once" does not. */
  delivery?: "at_least_once" | "at_most_once";
  /** The action when an agent dies during a run. Defaults to "retry", or to "hold_for_person" with "at_most_once". */
  onHolderLoss?: "retry" | "skip" | "hold_for_person";
  /** The number of attempts, including the first. Defaults to 3, or to 1 with "at_most_once". */
  attemptsMax?: number;
  /** The first backoff (1 s). Each further one grows by `retryMultiplierPercent` (200), up to `retryMax`. */
  retryInitial?: Duration;
  /** The longest backoff. Defaults to 60 s, or a longer `retryInitial`. */
  retryMax?: Duration;
  /** Each backoff as a percentage of the previous one. */
  retryMultiplierPercent?: number;
  /** The jitter of each backoff, in percent. Defaults to 20. */
  retryJitterPercent?: number;
  /** Whether to retry after the handler fails. Defaults to true. */
  retryOnFailure?: boolean;
  /** Whether to retry after a run times out. Defaults to true. */
  retryOnTimeout?: boolean;
  /** From -100 to 100. Jobs with a higher priority run first. */
  priority?: number;
  /** Labels by which commands can filter jobs. */
  labels?: Readonly<Record<string, string>>;
  /** Restricts the agents that may run the job. Maps "agent", "version", "host" or a label to the allowed values. */
  selector?: Readonly<Record<string, readonly string[]>>;
  /** The data that each run receives: bytes, text or a JSON value. */
  payload?: unknown;
  /** The dollars that a run reserves until earlier runs have reported their cost. */
  estimatedCost?: number;
  /** Like `estimatedCost`, in model tokens. */
  estimatedTokens?: number;
  /** The most dollars that one occurrence may cost over all its attempts. It needs no budget. */
  maxCost?: number;
  /** Like `maxCost`, in model tokens. */
  maxTokens?: number;
  /** Lets the job run under an exhausted budget. It needs the operator role. */
  free?: boolean;
  /** The name of the budget that the job's runs count against. */
  budget?: string;
  /** The policy for occurrences that must be approved before they run. */
  approval?: {
    required?: "always" | "after_change" | "over_budget";
    /** How long an occurrence waits for a decision. Defaults to one day. */
    within?: Duration;
    /** The decision to apply if none arrives in time. Defaults to "reject". */
    otherwise?: "approve" | "reject";
    /** The webhook or job to notify when an approval is needed. */
    notify?: string;
  };
  /** In "shadow" mode, occurrences are assigned and recorded, but the handler does not run. */
  mode?: "live" | "shadow";
  /** Sends `percent` of the occurrences to the agents whose `label` has this `value`. */
  canary?: { percent: number; label: string; value: string };
  /**
   * The number of finished occurrences to keep for each outcome, up to 200,000. Defaults to 100. With 100 or more,
   * every trigger is also kept for a day.
   */
  historyCount?: number;
  /** How long finished occurrences are kept. Defaults to 30 days. */
  historyAge?: Duration;
  /** Pauses the job after this many consecutive failures. */
  pauseAfterFailures?: number;
  /** The shared limits that each run needs. */
  limits?: readonly string[];
  /** The job is late if an occurrence has not succeeded by this time of day, such as "06:00". */
  expectedBy?: string;
  /** The job is late if an occurrence has not succeeded within this time after its due time. */
  expectedWithin?: Duration;
  /** The webhook or job to notify when an occurrence fails. */
  onFailure?: string;
  /** The webhook or job to notify when an occurrence is missed or the job is late. */
  onMissed?: string;
  /** The webhook or job to notify when the job succeeds again. */
  onRecovery?: string;
  /**
   * If false, no failing replica is held back from the job, and its failures hold back no other job. Bad inputs then
   * delay nothing, but a broken replica fails more work. Defaults to true.
   */
  replicaBackoff?: boolean;
  /** Removes the job once it has no due times and its history has expired. */
  removeWhenOver?: boolean;
  /** If false, the job has no due times, but triggers still run. Omitting it keeps the stored value. */
  enabled?: boolean;
}

/** The options of `agent.job`. */
export interface JobOptions extends SpecOptions {
  /** Overwrites changes that others have made to the job. By default they are kept and logged. */
  replace?: boolean;
}

/** The options that `agent.applyJob` puts into a job. */
export interface AppliedOptions extends SpecOptions {
  /** Runs the job once, this long from now, instead of on a schedule. */
  after?: Duration;
  /** Lets only operators change, delete or stop the job. It needs the operator role. */
  protected?: boolean;
}

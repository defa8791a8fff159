/** Runs one term of a leader through the real campaign, with a lease in memory. */

import { createHook } from "node:async_hooks";
import { create } from "@bufbuild/protobuf";
import { registered, registeredLeaders } from "../../api/registry.js";
import { checkOptions } from "../../base/arguments.js";
import { type Duration, toMs } from "../../base/durations.js";
import { InvalidArgument } from "../../base/errors.js";
import { LeaseLostSchema, SwitchesChangedSchema } from "../../base/generated/tenure/v1/session_pb.js";
import { type Logger, silent } from "../../base/log.js";
import { toLeaderSettings } from "../../election/leader-options.js";
import { currentTerm, isStop, Leader } from "../../election/leaders.js";
import { KEYS_WAIT_MS } from "../../election/open-keys.js";
import type { Connection, Session, SessionEvent } from "../../session/connection/types.js";
import { encodeState } from "../../session/leases/checkpoints.js";
import type { Lease } from "../../session/leases/lease.js";

/** Twice this fits into the 5 s that Jest and Vitest allow a test. */
const TIMEOUT_MS = 2_000;
// These keep working after a test has installed fake timers.
const realSetTimeout = setTimeout;
const realNow = performance.now.bind(performance);

let lastToken = 0n;

/** The options of `runLeader`. */
export interface RunLeaderOptions {
  /** The condition that ends the term. It is checked every millisecond. Without one, the function must end by itself. */
  until?: () => unknown;
  /** The time that the function has to meet the condition, and then again to stop. Defaults to 2 s. */
  timeout?: Duration;
  /**
   * The election's checkpoints. The term starts from the last item, and appends the bytes of each of its writes. Pass
   * the same array again to test a successor.
   */
  checkpoints?: unknown[];
  /** By default, nothing is logged. */
  logger?: Logger;
}

/**
 * Runs a leader's function for one term, and returns that term's fencing token. Each call gets a higher one.
 *
 * Once `until()` is true, another replica takes the lease, and this call waits for the function to stop. It rejects if
 * the function throws, does not meet the condition, misses a heartbeat, or does not stop. It needs no sidecar.
 */
export async function runLeader(fn: (lease: Lease) => unknown, options: RunLeaderOptions = {}): Promise<bigint> {
  check(fn, options);
  const { until, timeout = TIMEOUT_MS, checkpoints = [], logger = silent } = options;
  const timeoutMs = toMs(timeout, "timeout");
  if (!timeoutMs) throw new InvalidArgument("timeout must be longer than 0");
  const { name, settings } = registeredLeaders.get(fn) ?? { name: "test", settings: toLeaderSettings({}) };
  const token = ++lastToken;
  const { connection, takeLease } = connect(name, token, checkpoints);
  const stop = new AbortController();
  const term: { lease?: Lease; thrown?: [unknown] } = {};
  const watched = async (lease: Lease): Promise<void> => {
    term.lease = lease;
    try {
      await fn(lease);
    } catch (error) {
      if (!isStop(error, lease.signal)) term.thrown = [error];
      throw error;
    } finally {
      void lease.valid; // This notices a missed heartbeat.
      stop.abort();
      leader.close(KEYS_WAIT_MS);
    }
  };

  const timers = watchTimers(connection);
  const leader = new Leader(connection, name, watched, settings, logger);
  const serving = leader.serve(stop.signal);
  let isMet = false;
  let isInTime: boolean;
  try {
    isInTime = await poll(timeoutMs, async () => {
      const hasEnded = stop.signal.aborted;
      isMet = Boolean(term.lease && (await until?.()));
      return isMet || hasEnded;
    });
  } finally {
    void term.lease?.valid;
    takeLease();
    if (await poll(timeoutMs, () => stop.signal.aborted)) await serving.finally(timers.forget);
    else timers.abandon();
  }

  if (term.thrown) throw term.thrown[0];
  const failure = (problem: string) => new Error(`leader ${JSON.stringify(name)} ${problem}`);
  const time = `${timeoutMs / 1_000} s`;
  if (term.lease?.signal.reason?.facts.cause === "stalled") {
    throw failure("has stalled. Call lease.heartbeat() more often, or raise heartbeatTimeout");
  }
  if (!stop.signal.aborted) {
    throw failure(
      `has not stopped ${time} after the end of its term. Pass lease.signal to the calls that it waits for`,
    );
  }
  if (until ? isMet : isInTime) return token;
  if (!until) throw failure(`was still leading after ${time}. Pass until: () => ... to end its term`);
  if (isInTime) throw failure("ended before until() was true. The function must last as long as its work");
  throw failure(`did not make until() true within ${time}. Check the condition, or raise timeout`);
}

function check(fn: unknown, options: RunLeaderOptions): void {
  if (typeof fn !== "function") throw new InvalidArgument("runLeader needs a function, which agent.leader returns");
  if (registered.has(fn) && !registeredLeaders.has(fn)) {
    throw new InvalidArgument("this function is a job's handler, not a leader: test it with runHandler");
  }
  checkOptions(options, "runLeader", { until: "any", timeout: "any", checkpoints: "any", logger: "object" });
  if (options.checkpoints !== undefined && !Array.isArray(options.checkpoints)) {
    throw new InvalidArgument("checkpoints must be an array, as in checkpoints: [{ offset: 7 }]");
  }
  if (options.until !== undefined && typeof options.until !== "function") {
    throw new InvalidArgument("until must be a function, as in until: () => writes.length >= 3");
  }
}

/** Returns whether the condition has become true in time. */
async function poll(timeoutMs: number, condition: () => boolean | Promise<boolean>): Promise<boolean> {
  const deadline = realNow() + timeoutMs;
  do {
    await new Promise((resolve) => realSetTimeout(resolve, 1));
    if (await condition()) return true;
  } while (realNow() < deadline);
  return false;
}

/** Returns a connection that grants one lease, and stores its checkpoints. */
function connect(name: string, token: bigint, checkpoints: unknown[]): { connection: Connection; takeLease(): void } {
  const listeners = new Set<(event: SessionEvent) => void>();
  const close = async (): Promise<void> => {};
  const checkpoint = { state: checkpoints.length ? encodeState(checkpoints.at(-1)) : undefined };
  const call = async (kind: string, request: { state?: Uint8Array }): Promise<unknown> => {
    if (kind === "checkpointLease") {
      checkpoints.push(request.state);
      // As a real write does, this lets timers run, and with them the check of `until`.
      await new Promise((resolve) => realSetTimeout(resolve, 0));
    }
    return kind === "acquireLease" ? { token, ttlMs: 15_000n, checkpoint } : {};
  };
  const session: Session = {
    id: "test",
    signal: new AbortController().signal,
    remainingMs: () => Number.POSITIVE_INFINITY,
    localTime: () => Number.NEGATIVE_INFINITY,
    call: call as Session["call"],
    subscribe: (listener) => {
      listeners.add(listener);
      listener({ case: "switches", value: create(SwitchesChangedSchema) });
      return () => void listeners.delete(listener);
    },
    close,
  };
  const unary = () => Promise.reject(new InvalidArgument("runLeader has only a lease. Test this against `tenure dev`"));
  return {
    connection: { tenant: "default", session: async () => session, unary, close },
    takeLease() {
      const value = create(LeaseLostSchema, { name, token, cause: "expired" });
      for (const listener of listeners) listener({ case: "leaseLost", value });
    },
  };
}

/** Tracks the function's timers. After `abandon`, they no longer keep the test's process from exiting. */
function watchTimers(connection: Connection): { forget(): void; abandon(): void } {
  const timers: NodeJS.Timeout[] = [];
  let isAbandoned = false;
  const unref = (): void => {
    for (const timer of timers.splice(0)) timer.unref();
  };
  const hook = createHook({
    init(_id, type, _trigger, resource) {
      if ((type !== "Timeout" && type !== "Immediate") || currentTerm.getStore()?.connection !== connection) return;
      timers.push(resource as NodeJS.Timeout);
      if (isAbandoned) queueMicrotask(unref); // The timer is still being constructed.
    },
  }).enable();
  return {
    forget: () => void hook.disable(),
    abandon() {
      isAbandoned = true;
      unref();
    },
  };
}

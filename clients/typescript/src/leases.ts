/** Acquiring leases. Within one agent, one handle at a time holds a name, and further callers are queued. */

import { setTimeout as sleep } from "node:timers/promises";
import { checkOptions, text, whole } from "./arguments.js";
import { now } from "./clock.js";
import type { Connection } from "./connection/types.js";
import { type Duration, toMs } from "./durations.js";
import { Indefinite, LeaseHeld, SessionLost } from "./errors.js";
import { requestLease, untilUndone } from "./leases/grant.js";
import { type HeldLease, type Lease, MARGIN_MAX_MS } from "./leases/lease.js";
import { LocalQueue } from "./leases/queue.js";

export type { Lease };

export interface LeaseOptions {
  /** The time to wait in the queue, after which the call throws `LeaseHeld`. Defaults to 0. `Infinity` sets no limit. */
  wait?: Duration;
  /** The number of agents that can hold the lease at once. Defaults to 1. */
  capacity?: number;
  /** From -100 to 100. Waiters with a higher priority are served first. */
  priority?: number;
  /** The time for which the lease stays unavailable if this agent's session expires. */
  lockDelay?: Duration;
  /** Text that operators see with the lease. */
  metadata?: string;
  /** Stops waiting, and leaves neither a lease nor a queue entry behind. */
  signal?: AbortSignal;
}

/** The longest wait of one request. A longer wait repeats the request. */
const WAIT_MAX_MS = 86_000_000;
const RESPONSE_TIMEOUT_MS = 10_000;
const POLL_MS = 10;

/** The leases of each agent. They outlive a session, because the holder of a lost lease may still be at work. */
const states = new WeakMap<Connection, { queue: LocalQueue; held: Set<HeldLease>; undoing: Set<string> }>();

/** Aborts the signals of an agent's leases, and gives their holders up to 2 seconds to stop and release them. */
export async function stopLeases(connection: Connection): Promise<void> {
  const held = states.get(connection)?.held;
  const deadline = now() + MARGIN_MAX_MS;
  while (held?.size && now() < deadline) {
    for (const lease of held) lease.lose("closing");
    await sleep(POLL_MS);
  }
}

/** Returns whether the turn came before the time was over or one of the signals aborted. */
async function waitForTurn(queue: LocalQueue, name: string, waitMs: number, signals: (AbortSignal | undefined)[]) {
  const over = new AbortController();
  const stop = (): void => over.abort();
  const timer = setTimeout(stop, waitMs);
  for (const each of signals) each?.addEventListener("abort", stop);
  if (signals.some((each) => each?.aborted)) stop();
  const hasTurn = await queue.enter(name, over.signal);
  clearTimeout(timer);
  for (const each of signals) each?.removeEventListener("abort", stop);
  return hasTurn;
}

export async function acquireLease(connection: Connection, given: string, options: LeaseOptions = {}): Promise<Lease> {
  const numbers = { wait: "any", capacity: "number", priority: "number", lockDelay: "any" } as const;
  checkOptions(options, "lease", { ...numbers, metadata: "string", signal: "signal" });
  const { signal } = options;
  const name = text(given, "name").normalize();
  const request = {
    name,
    capacity: whole(options.capacity ?? 1, "capacity"),
    priority: whole(options.priority ?? 0, "priority"),
    lockDelayMs: BigInt(toMs(options.lockDelay ?? 0, "lockDelay")),
    metadata: options.metadata,
  };
  const deadline = now() + (options.wait === Infinity ? Infinity : toMs(options.wait ?? 0, "wait"));
  const waitLeftMs = (): number => Math.ceil(Math.min(Math.max(deadline - now(), 0), WAIT_MAX_MS));
  const state = states.get(connection) ?? { queue: new LocalQueue(), held: new Set(), undoing: new Set() };
  states.set(connection, state);
  const { queue, held, undoing } = state;
  const onReleased = (lease: HeldLease): void => {
    held.delete(lease);
    queue.leave(name);
  };

  for (;;) {
    signal?.throwIfAborted();
    const session = await connection.session({ signal });
    // An abandoned request is no holder, so even a caller that does not wait lets its turn end.
    const turnMs = Math.max(waitLeftMs(), undoing.has(name) ? RESPONSE_TIMEOUT_MS : 0);
    if (!(await waitForTurn(queue, name, turnMs, [signal, session.signal]))) {
      if (waitLeftMs() || signal?.aborted || session.signal.aborted) continue;
      const message = `lease ${JSON.stringify(name)} is in use within this agent. Even a lost lease needs release()`;
      throw new LeaseHeld(message, { reason: "LEASE_HELD", facts: { holder: session.id, local: "true" } });
    }
    const waitMs = waitLeftMs();
    const call = { timeoutMs: waitMs + RESPONSE_TIMEOUT_MS, signal };
    let lease: HeldLease;
    try {
      lease = await requestLease(session, { ...request, waitMs: BigInt(waitMs) }, call, onReleased);
      held.add(lease);
    } catch (error) {
      if (signal?.aborted || error instanceof Indefinite) {
        undoing.add(name);
        void untilUndone(session, name).then(() => {
          undoing.delete(name);
          queue.leave(name);
        });
      } else {
        queue.leave(name);
      }
      if (waitLeftMs() && (error instanceof SessionLost || (error instanceof LeaseHeld && waitMs === WAIT_MAX_MS))) {
        continue;
      }
      throw error;
    }
    if (lease.valid && !signal?.aborted) return lease;
    await lease[Symbol.asyncDispose]();
    throw signal?.aborted ? signal.reason : lease.signal.reason;
  }
}

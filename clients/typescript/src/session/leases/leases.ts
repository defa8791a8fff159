/** Acquiring leases. Within one agent, one handle at a time holds a name, and further callers are queued. */

import { setTimeout as sleep } from "node:timers/promises";
import { checkOptions, text, whole } from "../../base/arguments.js";
import { now } from "../../base/clock.js";
import { type Duration, toMs } from "../../base/durations.js";
import { AgentClosed, Indefinite, LeaseHeld, LeaseLost, SessionLost, Unavailable } from "../../base/errors.js";
import type { Logger } from "../../base/log.js";
import { pause, withAny } from "../../base/signals.js";
import { notConnected } from "../connection/failures.js";
import type { Connection, OperationRequest, Session } from "../connection/types.js";
import { requestLease, untilUndone } from "./grant.js";
import { type Declaration, type HeldLease, type Lease, MARGIN_MAX_MS } from "./lease.js";

export type { Lease };

export interface LeaseOptions {
  /** The time to wait for the lease, also while no sidecar answers. Defaults to 0. `Infinity` sets no limit. */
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
const RETRY_MS = 200;
const WARN_AGAIN_MS = 60_000;

/** The queue in which the callers of one agent wait for a lease name. The cluster sees them all as one session. */
class LocalQueue {
  /** The waiters for each name that is in use. */
  readonly #waiting = new Map<string, Set<() => void>>();

  /** Takes the name if it is free. The caller must then call `leave`. */
  take(name: string): boolean {
    return !this.#waiting.has(name) && !!this.#waiting.set(name, new Set());
  }

  /** Like `take`, but waits until the caller is first, or `signal` aborts. */
  enter(name: string, signal: AbortSignal): Promise<boolean> {
    const line = this.#waiting.get(name);
    if (!line) return Promise.resolve(this.take(name));
    if (signal.aborted) return Promise.resolve(false);
    return new Promise((resolve) => {
      const finish = (): void => {
        line.delete(finish);
        signal.removeEventListener("abort", finish);
        resolve(!signal.aborted);
      };
      line.add(finish);
      signal.addEventListener("abort", finish);
    });
  }

  leave(name: string): void {
    const [next] = this.#waiting.get(name) ?? [];
    if (next) next();
    else this.#waiting.delete(name);
  }
}

/** The leases of one agent. They outlive a session, because the holder of a lost lease may still be at work. */
class State {
  readonly queue = new LocalQueue();
  readonly held = new Set<HeldLease>();
  /** The names that are only taken until the cluster confirms a withdrawal or a leader's release. */
  readonly undoing = new Set<string>();
  readonly waits = new Set<AbortController>();
  isStopping = false;
}

const states = new WeakMap<Connection, State>();

function stateOf(connection: Connection): State {
  const state = states.get(connection) ?? new State();
  states.set(connection, state);
  return state;
}

const shutDown = (): AgentClosed => new AgentClosed("the agent is shutting down", { reason: "CLIENT_CLOSED" });

/** Returns whether the error can pass once the lease is free, and a sidecar with a quorum answers. */
export const isTransient = (error: unknown): boolean =>
  [SessionLost, Unavailable, Indefinite, LeaseHeld, LeaseLost].some((kind) => error instanceof kind);

/** Ends an agent's waits, aborts the signals of its leases, and gives their holders up to 2 seconds to release them. */
export async function stopLeases(connection: Connection): Promise<void> {
  const state = stateOf(connection);
  state.isStopping = true;
  for (const wait of state.waits) wait.abort(shutDown());
  const deadline = now() + MARGIN_MAX_MS;
  while (state.held.size && now() < deadline) {
    for (const lease of state.held) lease.lose("closing");
    await sleep(POLL_MS);
  }
  state.isStopping = false;
}

/** Releases a leader's lease in the background. Its name stays taken in this agent until that is confirmed. */
export function releaseTerm(connection: Connection, lease: HeldLease): void {
  const { held, undoing } = stateOf(connection);
  if (held.has(lease)) undoing.add(lease.name);
  void lease[Symbol.asyncDispose]();
}

export const countUnconfirmed = (connection: Connection): number => stateOf(connection).undoing.size;

/** Waits until the present users of a name in this agent are done with it, also in the cluster, or `signal` aborts. */
export async function untilUnused(connection: Connection, name: string, signal: AbortSignal): Promise<void> {
  const { queue } = stateOf(connection);
  if (await queue.enter(name, signal)) queue.leave(name);
}

/** Makes one try to acquire an election's lease, which may wait for a day. */
export function campaign(
  connection: Connection,
  session: Session,
  name: string,
  leader: Declaration,
  signal: AbortSignal,
) {
  const request = { name, capacity: 1, priority: 0, lockDelayMs: 0n };
  return acquireIn(session, stateOf(connection), { request, deadline: Infinity, signal, leader });
}

/** Implements `agent.lease`. `log` receives a warning while the wait finds no sidecar. */
export async function acquireLease(
  connection: Connection,
  name: string,
  options: LeaseOptions = {},
  log?: Logger,
): Promise<HeldLease> {
  const numbers = { wait: "any", capacity: "number", priority: "number", lockDelay: "any" } as const;
  checkOptions(options, "lease", { ...numbers, metadata: "string", signal: "signal" });
  const request = {
    name: text(name, "name").normalize(),
    capacity: whole(options.capacity ?? 1, "capacity"),
    priority: whole(options.priority ?? 0, "priority"),
    lockDelayMs: BigInt(toMs(options.lockDelay ?? 0, "lockDelay")),
    metadata: options.metadata,
  };

  const waitMs = options.wait === Infinity ? Infinity : toMs(options.wait ?? 0, "wait");
  const deadline = now() + waitMs;
  const { waits, isStopping } = stateOf(connection);
  if (isStopping) throw shutDown();
  return withAny([options.signal], async (wait) => {
    // After the deadline, this aborts only if a try to connect has failed. Otherwise a short wait could end while the
    // agent is still dialing, and miss a free lease.
    const endIfUnreachable = (): void => {
      const { problem } = connection;
      if (!problem || now() < deadline) return;
      wait.abort(notConnected(`the wait for lease ${JSON.stringify(name)} has ended without a sidecar`, problem));
    };
    const timer = waitMs && waitMs < Infinity ? setInterval(endIfUnreachable, RETRY_MS) : undefined;
    waits.add(wait);
    try {
      const lease = await acquire(connection, { request, deadline, signal: wait.signal }, log);
      lease.heartbeatLog = log;
      return lease;
    } finally {
      waits.delete(wait);
      clearInterval(timer);
    }
  });
}

interface Wanted {
  readonly request: OperationRequest<"acquireLease"> & { name: string };
  readonly deadline: number;
  readonly leader?: Declaration;
  readonly signal: AbortSignal;
}

const waitLeftMs = ({ deadline }: Wanted): number => Math.ceil(Math.min(Math.max(deadline - now(), 0), WAIT_MAX_MS));

/** Tries to get the lease until its wait is over, across outages and lost sessions. */
async function acquire(connection: Connection, wanted: Wanted, log: Logger | undefined): Promise<HeldLease> {
  const { request, signal } = wanted;
  let warnedAt = Number.NEGATIVE_INFINITY;
  for (;;) {
    try {
      return await acquireIn(await connection.session({ signal }), stateOf(connection), wanted);
    } catch (error) {
      signal.throwIfAborted();
      if (!isTransient(error) || !waitLeftMs(wanted)) throw error;
      if (error instanceof Unavailable && now() - warnedAt >= WARN_AGAIN_MS) {
        warnedAt = now();
        log?.warn(`cannot acquire lease ${JSON.stringify(request.name)} yet, retrying: ${error.message}`);
      }
      await pause(Math.min(RETRY_MS, waitLeftMs(wanted)), signal);
    }
  }
}

/** Waits until no other caller of this agent uses the name. Throws `LeaseHeld` if the wait ends first. */
async function waitInQueue(session: Session, { queue, undoing }: State, wanted: Wanted): Promise<void> {
  const { name } = wanted.request;
  // If the name is only taken by an abandoned request, even a caller with `wait: 0` waits until that is undone.
  const queueMs = Math.max(waitLeftMs(wanted), undoing.has(name) ? RESPONSE_TIMEOUT_MS : 0);
  const isFirst = await withAny([wanted.signal, session.signal], (over) => {
    const timer = setTimeout(() => over.abort(), queueMs);
    return queue.enter(name, over.signal).finally(() => clearTimeout(timer));
  });
  if (isFirst) return;
  session.signal.throwIfAborted();
  const message = `lease ${JSON.stringify(name)} is in use within this agent. Even a lost lease needs release()`;
  throw new LeaseHeld(message, { reason: "LEASE_HELD", facts: { holder: session.id, local: "true" } });
}

/** Makes one try in one session: first in the agent's own queue, and then in the cluster. */
async function acquireIn(session: Session, state: State, wanted: Wanted): Promise<HeldLease> {
  const { queue, held, undoing } = state;
  const { request, signal } = wanted;
  const { name } = request;
  if (!queue.take(name)) await waitInQueue(session, state, wanted);
  const waitMs = waitLeftMs(wanted);
  const call = { timeoutMs: waitMs + RESPONSE_TIMEOUT_MS, signal, leader: wanted.leader };
  let lease: HeldLease;
  try {
    lease = await requestLease(session, { ...request, waitMs: BigInt(waitMs) }, call, (released) => {
      held.delete(released);
      undoing.delete(name);
      queue.leave(name);
    });
    held.add(lease);
  } catch (error) {
    if (signal.aborted || error instanceof Indefinite) {
      // The request may still be granted, so the name stays taken here until it is undone.
      undoing.add(name);
      void untilUndone(session, name).then(() => {
        undoing.delete(name);
        queue.leave(name);
      });
    } else {
      queue.leave(name);
    }
    throw error;
  }

  // The lease may have been lost, or the caller may have left, while the grant was on its way.
  if (lease.valid && !signal.aborted) return lease;
  await lease[Symbol.asyncDispose]();
  throw lease.signal.reason;
}

/**
 * The leases of one session. It passes losses on to their handles, and releases the leases that have no handle: gifts,
 * grants whose answer nobody waited for, and grants that a kill ended early (requirements 9 and 14 of docs/CLIENTS.md).
 */

import { setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import type { Session, SessionEvent } from "../connection/types.js";
import { AgentClosed } from "../errors.js";
import type { AcquireLeaseResponse } from "../generated/tenure/v1/lease_pb.js";
import type { Attached } from "../generated/tenure/v1/session_pb.js";
import { SwitchMode, SwitchScope } from "../generated/tenure/v1/switch_pb.js";
import type { Logger } from "../log.js";
import { HeldLease, persist } from "./lease.js";
import type { LocalQueue } from "./queue.js";

const LOSSES_MAX = 1_000;
const POLL_MS = 50;

const keyOf = (lease: { name: string; token: bigint }): string => `${lease.token} ${lease.name}`;

export class Ledger {
  log: Logger | undefined;
  readonly held = new Map<string, HeldLease>();
  /** The cleanups that have their name's turn in the queue. They never reject. */
  readonly cleanups = new Map<string, Promise<unknown>>();
  /** The causes of losses that were reported before their grant. */
  readonly #losses = new Map<string, string>();
  readonly #unclaimed = new Map<string, AbortController>();

  constructor(
    private readonly session: Session,
    private readonly queue: LocalQueue,
  ) {
    setMaxListeners(0, session.signal); // Each waiting caller and each guard listens.
    session.subscribe((event) => this.#onEvent(event));
    session.signal.addEventListener("abort", () => {
      const cause = session.signal.reason instanceof AgentClosed ? "agent_closed" : "session_ended";
      for (const lease of this.held.values()) lease.lose(cause);
      for (const waiting of this.#unclaimed.values()) waiting.abort();
    });
  }

  /** Returns the handle for a grant. The caller's turn in the queue ends with its release. */
  claim(name: string, { token, ttlMs }: AcquireLeaseResponse): HeldLease {
    const key = keyOf({ name, token });
    const lease = new HeldLease(name, token, this.session, Number(ttlMs), () => {
      this.held.delete(key);
      this.queue.leave(name);
    });
    this.held.set(key, lease);
    this.#unclaimed.get(key)?.abort();
    const cause = this.#losses.get(key);
    if (cause) lease.lose(cause);
    return lease;
  }

  /** Ends the caller's turn after an acquire with an open outcome, once the session neither holds nor awaits `name`. */
  abandon(name: string): void {
    const { session } = this;
    this.#cleanUp(name, async () => {
      for (;;) {
        const { lease } = await session.call("getLease", { name });
        const token = lease?.holders.find((each) => each.sessionId === session.id)?.token;
        if (token) return session.call("releaseLease", { name, token });
        if (!lease?.waiters.some((each) => each.sessionId === session.id)) return;
        await sleep(POLL_MS, undefined, { signal: session.signal });
      }
    });
  }

  #cleanUp(name: string, call: () => Promise<unknown>): void {
    const cleanup = persist(this.session, call).then(() => {
      this.cleanups.delete(name);
      this.queue.leave(name);
    });
    this.cleanups.set(name, cleanup);
  }

  #onEvent(event: SessionEvent): void {
    if (event.case === "attached") this.#reconcile(event.value);
    if (event.case === "granted") void this.#releaseUnclaimed(event.value);
    if (event.case !== "leaseLost") return;
    const key = keyOf(event.value);
    const cause = event.value.cause || "lost";
    this.held.get(key)?.lose(cause);
    this.#losses.set(key, cause);
    if (this.#losses.size > LOSSES_MAX) this.#losses.delete(this.#losses.keys().next().value as string);
    if (cause === "killed") void this.#releaseUnclaimed(event.value);
  }

  #reconcile({ held, heldComplete, switches }: Attached): void {
    const listed = new Set(held.map(keyOf));
    const killed = switches?.switches.some((each) => each.mode === SwitchMode.KILL && each.scope !== SwitchScope.JOB);
    for (const [key, lease] of this.held) {
      if (heldComplete && !listed.has(key)) lease.lose(killed ? "killed" : "lost");
    }
    for (const lease of held) void this.#releaseUnclaimed(lease);
  }

  /** Waits for a turn first, because a pending acquire of the name usually receives the grant. */
  async #releaseUnclaimed({ name, token }: { name: string; token: bigint }): Promise<void> {
    const key = keyOf({ name, token });
    if (this.held.has(key) || this.#unclaimed.has(key)) return;
    const claimed = new AbortController();
    this.#unclaimed.set(key, claimed);
    const hasTurn = await this.queue.enter(name, claimed.signal);
    this.#unclaimed.delete(key);
    if (!hasTurn) return;
    this.#cleanUp(name, () => this.session.call("releaseLease", { name, token }));
    this.log?.warn(`lease ${JSON.stringify(name)} (token ${token}) is released, because nothing here waits for it`);
  }
}

/** One request for a lease, and the events that end its grant. The session releases the grants that nobody receives. */

import { pause } from "../../base/signals.js";
import { TermState } from "../connection/term-state.js";
import type { CallOptions, OperationRequest, Session } from "../connection/types.js";
import { appliesTo, kills } from "../switches.js";
import { type Declaration, HeldLease, retryOrGiveUp } from "./lease.js";

const POLL_MS = 50;
const POLL_MAX_MS = 1_000;

/** Acquires a lease, and returns a handle that learns of its loss from the session's events. */
export async function requestLease(
  session: Session,
  request: OperationRequest<"acquireLease"> & { name: string },
  { leader, ...options }: CallOptions & { leader?: Declaration },
  onReleased: (lease: HeldLease) => void,
): Promise<HeldLease> {
  const { name } = request;
  let lease: HeldLease | undefined;
  // The news of a loss can overtake the answer with the grant.
  const earlyLosses = new Map<bigint, string>();
  const unsubscribe = session.subscribe(({ case: kind, value }) => {
    if (kind === "leaseLost" && value.name === name) {
      if (!lease) earlyLosses.set(value.token, value.cause || "lost");
      else if (value.token === lease.token) lease.lose(value.cause || "lost");
    } else if (kind === "stepDown" && value.name === name) {
      if (!lease) earlyLosses.set(value.token, "transferring");
      else if (value.token === lease.token) lease.stepDown(value.deadlineMs);
    } else if (kind === "attached" && value.heldComplete) {
      // After a reconnect, a lease that the sidecar does not list was lost in the meantime.
      const isStillHeld = value.held.some((each) => each.name === name && each.token === lease?.token);
      if (isStillHeld) return;
      const all = value.switches?.switches ?? [];
      const isKilled = all.some((each) => kills(each) && appliesTo(each, name));
      lease?.lose(isKilled ? "killed" : "lost");
    }
  }, name);

  let term: TermState | undefined;
  const fields: object = { ...request, ...leader };
  const acquire = () => {
    term?.end();
    term = leader && new TermState();
    return session.call("acquireLease", fields, { ...options, term: term?.shared });
  };

  try {
    let grant = await acquire();
    // A lease that is already held is left over from an abandoned request, and the session may be about to release it.
    if (grant.alreadyHeld) {
      await retryOrGiveUp(session, () => session.call("releaseLease", { name, token: grant.token }));
      grant = await acquire();
    }
    const forget = (): void => {
      unsubscribe();
      onReleased(held);
    };
    const held = new HeldLease(name, grant.token, session, Number(grant.ttlMs), forget, term);
    held.checkpoints.receive(grant.checkpoint);
    lease = held;
    const cause = earlyLosses.get(grant.token);
    if (cause) held.lose(cause);
    return held;
  } catch (error) {
    term?.end();
    unsubscribe();
    throw error;
  }
}

/** Waits until an abandoned request is undone. Before that, its cancellation could end the grant of the next one. */
export async function untilUndone(session: Session, name: string): Promise<void> {
  if (await session.withdrawal?.(name)) return;
  await retryOrGiveUp(session, async () => {
    // A slow cluster times out many acquires at once, and each of them then polls.
    for (let pauseMs = POLL_MS; ; pauseMs = Math.min(2 * pauseMs, POLL_MAX_MS)) {
      const { lease } = await session.call("getLease", { name });
      const parties = [...(lease?.holders ?? []), ...(lease?.waiters ?? [])];
      if (!parties.some((each) => each.sessionId === session.id)) return;
      await pause(pauseMs, session.signal);
    }
  });
}

/** Decides which stalls a session reports. */

import { now } from "../../base/clock.js";
import { StallCause } from "../../base/generated/tenure/v1/election_pb.js";
import { TermState } from "./term-state.js";
import type { Work } from "./types.js";

const STALLS_MAX = 32;

export interface Stall {
  readonly cause: StallCause;
  readonly lease?: string;
  readonly job?: string;
  readonly since: number;
}

/** Returns the stalls of an agent's work. `blockedSince` is set once its loop has been blocked for a TTL. */
export function listStalls(all: Iterable<Work>, blockedSince: number | undefined, ttlMs: number): Stall[] {
  // A longer heartbeat timeout replaces the TTL. A block that exceeds a shorter one shows as a missed heartbeat.
  const blocked = (lease?: string, heartbeatMs = 0): Stall[] =>
    blockedSince === undefined || now() - blockedSince < heartbeatMs
      ? []
      : [{ cause: StallCause.BLOCKED_LOOP, lease, since: blockedSince }];
  const ofLeaders: Stall[] = [];
  const ofJobs: Stall[] = [];
  const ofStandbys: Stall[] = [];
  for (const work of all) {
    if (work.kind === "jobs") {
      ofJobs.push(...blocked(), ...work.stuck.map((each) => ({ cause: StallCause.IGNORED_STOP, ...each })));
    } else if (work.term) {
      ofLeaders.push(
        ...listOfTerm(work.lease, new TermState(work.term), ttlMs),
        ...blocked(work.lease, work.heartbeatMs),
      );
    } else {
      ofStandbys.push(...blocked(work.lease, work.heartbeatMs));
    }
  }
  return [...ofLeaders, ...ofJobs, ...ofStandbys].slice(0, STALLS_MAX);
}

function listOfTerm(lease: string, { phase, stoppedAt, heartbeatDueAt }: TermState, ttlMs: number): Stall[] {
  if (phase === "ended") return [];
  // A function that cleans up after a stop usually sends no heartbeats, and that alone needs no attention.
  if (stoppedAt) return now() >= stoppedAt + ttlMs ? [{ cause: StallCause.IGNORED_STOP, lease, since: stoppedAt }] : [];
  return phase === "stalled" ? [{ cause: StallCause.MISSED_HEARTBEAT, lease, since: heartbeatDueAt }] : [];
}

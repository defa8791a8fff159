/** The beat of cluster time on which all replicas send their keepalives, so that one commit confirms them. */

import type { KeepAliveAck } from "../../base/generated/tenure/v1/session_pb.js";

/** One acknowledgement can delay the beat by this much, so that a slow commit does not scatter the replicas. */
const STEP_MS = 5;

/** Each stream needs a new one, because cluster time stands still while all voters are down. */
export class Beat {
  /** Roughly when cluster time was 0, or infinity while there is no beat. No deadline depends on it. */
  private origin = Number.POSITIVE_INFINITY;

  observe({ clusterMs, onBeat }: Pick<KeepAliveAck, "clusterMs" | "onBeat">, at: number): void {
    this.origin = onBeat ? Math.min(this.origin + STEP_MS, at - Number(clusterMs)) : Number.POSITIVE_INFINITY;
  }

  /** Returns the time from one keepalive to the next, which is never more than `periodMs`. */
  intervalMs(sentAt: number, periodMs: number): number {
    if (sentAt < this.origin) return periodMs;
    const untilBeatMs = periodMs - ((sentAt - this.origin) % periodMs);
    const wasInTime = untilBeatMs <= 3 * STEP_MS;
    return wasInTime ? periodMs : untilBeatMs;
  }
}

/** Calculates how long a session is certain to last (requirements 1 and 10), and shares that with the main thread. */

import { now } from "../../base/clock.js";

/** Leaves 1 % for the drift between this clock and the cluster's. */
const safe = (ms: number): number => ms - Math.max(ms / 100, 5);

export class Validity {
  safeUntil = Number.POSITIVE_INFINITY;
  private renewedUntil = 0;
  private graceMs = 0;
  /** The first and the latest disconnect after which the sidecar may have cut the session to its grace period. */
  private cut: { first: number; latest: number } | undefined;

  constructor(private readonly shared: BigInt64Array) {}

  attached(sentAt: number, ttlMs: number, graceMs: number): void {
    this.graceMs = graceMs;
    this.cut = undefined;
    this.renewed(sentAt, ttlMs);
  }

  /** Extends the session by its TTL, counted from when the confirmed renewal was sent. */
  renewed(sentAt: number, ttlMs: number): void {
    const wasSentAfterDisconnect = this.cut && sentAt > this.cut.latest;
    if (wasSentAfterDisconnect) this.cut = undefined;
    this.renewedUntil = Math.max(this.renewedUntil, sentAt + safe(ttlMs));
    this.publish();
  }

  /** Starts the grace period, and returns the time of the disconnect. */
  disconnected(): number {
    const at = now();
    this.cut = { first: this.cut?.first ?? at, latest: at };
    this.publish();
    return at;
  }

  /** Notes that the disconnect at this time was the sidecar's exit. A dead sidecar cannot start a grace period. */
  sidecarExited(at: number): void {
    const isOnlyDisconnect = this.cut?.first === at && this.cut.latest === at;
    if (isOnlyDisconnect) this.cut = undefined;
    this.publish();
  }

  /** Describes the time left. A sidecar's exit, which lifts the grace period, may be noticed only later. */
  describeRemaining(at: number): string {
    const left = (until: number) => `${(Math.max(until - at, 0) / 1_000).toFixed(1)} s`;
    if (this.safeUntil >= this.renewedUntil) return `up to ${left(this.renewedUntil)}`;
    return `${left(this.safeUntil)}, or for ${left(this.renewedUntil)} if the sidecar has exited`;
  }

  /** Makes the session invalid permanently. */
  end(): void {
    this.safeUntil = 0;
    Atomics.store(this.shared, 0, 0n);
  }

  /** Recalculates `safeUntil` for both threads, unless the session has ended. */
  private publish(): void {
    if (this.safeUntil === 0) return;
    const graceEndsAt = this.cut ? this.cut.first + safe(this.graceMs) : Number.POSITIVE_INFINITY;
    this.safeUntil = Math.min(this.renewedUntil, graceEndsAt);
    Atomics.store(this.shared, 0, BigInt(Math.floor(this.safeUntil)));
  }
}

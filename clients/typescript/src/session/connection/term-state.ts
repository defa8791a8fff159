/** The progress of a leader's term, in shared memory, so that the session's thread sees it while the loop is blocked. */

import { now } from "../../base/clock.js";

const PHASES = ["granted", "not_started", "running", "stalled", "ended"] as const;
type Phase = (typeof PHASES)[number];

/** The indexes of the shared numbers. A time of 0 is unset. */
const PHASE = 0;
const HEARTBEAT_DUE_AT = 1;
const STOPPED_AT = 2;

export class TermState {
  constructor(readonly shared: BigInt64Array = new BigInt64Array(new SharedArrayBuffer(24))) {}

  /** Reads the clock, so whichever thread looks first notices a missed heartbeat. */
  get phase(): Phase {
    const dueAt = this.heartbeatDueAt;
    if (dueAt && now() >= dueAt) this.advance("running", "stalled");
    return PHASES[this.#read(PHASE)] as Phase;
  }

  /** Changes the phase, and returns false if it was not `from`. Of two threads that race, only one succeeds. */
  advance(from: Phase, to: Phase): boolean {
    const expected = BigInt(PHASES.indexOf(from));
    return Atomics.compareExchange(this.shared, PHASE, expected, BigInt(PHASES.indexOf(to))) === expected;
  }

  end(): void {
    this.#write(PHASE, PHASES.indexOf("ended"));
  }

  get heartbeatDueAt(): number {
    return this.#read(HEARTBEAT_DUE_AT);
  }

  /** Expects the next heartbeat within this time, or none for 0. A stalled term stays stalled. */
  expectHeartbeat(timeoutMs: number): void {
    if (this.phase === "running") this.#write(HEARTBEAT_DUE_AT, timeoutMs && now() + timeoutMs);
  }

  /** The time at which the function was asked to stop, other than for a missed heartbeat or a shutdown. */
  get stoppedAt(): number {
    return this.#read(STOPPED_AT);
  }

  noteStop(): void {
    if (this.phase === "running") this.#write(STOPPED_AT, now());
  }

  #read(index: number): number {
    return Number(Atomics.load(this.shared, index));
  }

  #write(index: number, value: number): void {
    Atomics.store(this.shared, index, BigInt(Math.ceil(value)));
  }
}

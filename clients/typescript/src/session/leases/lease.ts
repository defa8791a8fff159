/** The handle of a lease. */

import { now } from "../../base/clock.js";
import { Indefinite, LeaseLost, SessionLost, SwitchedOff, TenureError, Unavailable } from "../../base/errors.js";
import { type Logger, warnOnce } from "../../base/log.js";
import { pause } from "../../base/signals.js";
import type { TermState } from "../connection/term-state.js";
import type { OperationRequest, Session } from "../connection/types.js";
import { Checkpoints, encodeState } from "./checkpoints.js";

/** A lease that this agent holds or has held. `agent.lease` and `agent.leader` create it. */
export interface Lease extends AsyncDisposable {
  readonly name: string;
  /** The fencing token, which grows with every grant of this name. Pass it along with each write. */
  readonly token: bigint;
  /** Aborts with `LeaseLost` when the lease is taken away or released, and up to 2 seconds before it could expire. */
  readonly signal: AbortSignal;
  /** True if the holder may act now. This reads the clock, so it is correct even after a blocked event loop. */
  readonly valid: boolean;
  /** Shows that a leader makes progress. It is local and cheap, and does nothing without `heartbeatTimeout`. */
  heartbeat(): void;
  /**
   * The last state that this or an earlier leader has stored with `checkpoint`, or undefined if there is none.
   * Throws if that is unknown, as for a lease that is no election.
   *
   * It is decoded as a run's is, so a small bigint, or bytes that spell a number, return as a number.
   */
  readonly lastCheckpoint: unknown;
  /**
   * Stores a leader's state for its successors, such as an offset: bytes, text or JSON of at most 16,384 bytes. `null`
   * and empty bytes are read back as undefined. Of concurrent calls, the last one wins.
   *
   * It also works during cleanup. It rejects with `LeaseLost` after a loss, a kill or the release.
   */
  checkpoint(state: unknown): Promise<void>;
  /**
   * Releases the lease, and returns whether it was still held. Call it once the work has stopped, also after a loss:
   * until then, the name stays taken within this agent, and after a kill in the cluster too.
   * If it throws `Indefinite`, the release continues in the background.
   */
  release(): Promise<boolean>;
}

/** The fields of an acquire that declare an election. */
export type Declaration = Pick<OperationRequest<"acquireLease">, "election" | "stepsDown">;

/** The causes of a stop that leave the lease with its holder. */
const STILL_HELD = ["released", "expiring", "closing", "removed", "stalled", "transferring"];
export const MARGIN_MAX_MS = 2_000;
/** A disconnect can cut the session to a grace period of a second. Half of that is left for reconnecting. */
const MARGIN_AFTER_CUT_MS = 500;
const CHECK_MS = 200;
/** A heartbeat timeout can exceed the longest delay of a timer. */
const CHECK_MAX_MS = 60_000;
const RETRY_DELAY_MS = 200;

/** Repeats `call` until it has an answer. Returns undefined after a final rejection, or when the session has ended. */
export async function retryOrGiveUp<T>(session: Session, call: () => Promise<T>, onDelay?: () => void) {
  while (!session.signal.aborted) {
    try {
      return await call();
    } catch (error) {
      const delayMs = error instanceof TenureError ? error.retryDelayMs : 0;
      const isTransient = delayMs || error instanceof Unavailable || error instanceof Indefinite;
      if (!isTransient) break;
      onDelay?.();
      await pause(Math.max(delayMs, RETRY_DELAY_MS), session.signal);
    }
  }
  return undefined;
}

const expiries = new WeakMap<Session, Expiry>();

/** Stops the holders of a session's leases a margin before its TTL or a grace period ends. They share one timer. */
class Expiry {
  readonly #holders = new Set<HeldLease>();
  #renewedUntil = 0;
  #timer: NodeJS.Timeout | undefined;

  static of(session: Session, ttlMs: number): Expiry {
    const expiry = expiries.get(session) ?? new Expiry(session, Math.min(ttlMs / 5, MARGIN_MAX_MS));
    expiries.set(session, expiry);
    return expiry;
  }

  private constructor(
    private readonly session: Session,
    private readonly marginMs: number,
  ) {
    session.signal.addEventListener("abort", () => this.#loseAll("session_ended"));
  }

  add(holder: HeldLease): void {
    this.#holders.add(holder);
    this.#check();
  }

  delete(holder: HeldLease): void {
    this.#holders.delete(holder);
    if (!this.#holders.size) clearTimeout(this.#timer);
  }

  #check(): void {
    clearTimeout(this.#timer);
    const remainingMs = this.session.remainingMs();
    // A disconnect lowers `remainingMs` to the grace period, so the end of the TTL is the latest end seen so far.
    this.#renewedUntil = Math.max(this.#renewedUntil, now() + remainingMs);
    const leftOfGraceMs = remainingMs - Math.min(this.marginMs, MARGIN_AFTER_CUT_MS);
    const leftOfTtlMs = this.#renewedUntil - this.marginMs - now();
    const leftMs = Math.min(leftOfTtlMs, leftOfGraceMs);
    if (leftMs <= 0) this.#loseAll("expiring");
    else this.#timer = setTimeout(() => this.#check(), Math.min(leftMs, CHECK_MS)).unref();
  }

  #loseAll(cause: string): void {
    for (const holder of this.#holders) holder.lose(cause);
  }
}

export class HeldLease implements Lease {
  readonly #session: Session;
  readonly #stopped = new AbortController();
  readonly #expiry: Expiry;
  readonly #onReleased: () => void;
  /** The fields that tell the cluster why a leader releases the lease. */
  ending: Pick<OperationRequest<"releaseLease">, "end" | "error"> = {};
  readonly checkpoints: Checkpoints;
  /** Stops the holder for a transfer, which takes the lease in `leftMs` at the earliest. */
  onTransfer = (_leftMs: number): void => this.lose("transferring");
  /** Why the holder may no longer write, even during its cleanup. */
  #lostBy: string | undefined;
  /** Receives the warning about heartbeats. It is unset if the holder has a `heartbeatTimeout`. */
  heartbeatLog: Logger | undefined;
  #heartbeatMs = 0;
  #declaring: Promise<unknown> = Promise.resolve();
  #timer: NodeJS.Timeout | undefined;
  #release: Promise<boolean> | undefined;
  readonly signal: AbortSignal = this.#stopped.signal;

  constructor(
    readonly name: string,
    readonly token: bigint,
    session: Session,
    ttlMs: number,
    onReleased: () => void,
    /** Set for the lease of a leader. */
    readonly term?: TermState,
  ) {
    this.#session = session;
    this.checkpoints = new Checkpoints(session, name, token);
    this.#onReleased = onReleased;
    this.#expiry = Expiry.of(session, ttlMs);
    this.#expiry.add(this);
  }

  get valid(): boolean {
    if (this.#session.remainingMs() <= 0) this.lose("session_ended");
    if (this.term?.phase === "stalled") this.lose("stalled");
    return !this.signal.aborted;
  }

  readonly heartbeat = (): void => {
    this.term?.expectHeartbeat(this.#heartbeatMs);
    if (!this.heartbeatLog) return;
    const problem = `lease.heartbeat() does nothing, because ${JSON.stringify(this.name)} has no heartbeatTimeout`;
    const remedy = "Set one in the options of agent.leader. This is logged only for the first such lease";
    warnOnce(this.heartbeatLog, "heartbeat", `${problem}, so a leader that hangs keeps its lease. ${remedy}`);
    this.heartbeatLog = undefined;
  };

  get lastCheckpoint(): unknown {
    return this.checkpoints.read();
  }

  readonly checkpoint = async (state: unknown): Promise<void> => {
    const data = encodeState(state);
    if (this.#session.remainingMs() <= 0) this.lose("session_ended");
    try {
      if (!this.#lostBy) return await this.checkpoints.write(data);
    } catch (error) {
      if (error instanceof SessionLost) this.lose("session_ended");
      else if (error instanceof SwitchedOff) this.lose("killed");
      else if (error instanceof LeaseLost) this.lose("lost");
      else throw error;
    }
    throw this.#toError(this.#lostBy ?? "lost", { cause: this.signal.reason });
  };

  /** Handles the request to stop for a transfer. Its deadline is in cluster time. */
  stepDown(deadlineMs: bigint): void {
    this.onTransfer(Math.max(this.#session.localTime(deadlineMs) - now(), 0));
  }

  /** Expects heartbeats from now on, or none for 0. */
  setHeartbeatTimeout(ms: number): void {
    this.#heartbeatMs = ms;
    this.term?.expectHeartbeat(ms);
    this.#watchHeartbeat();
  }

  /** Declares an election by acquiring again. */
  declare(declaration: Declaration): void {
    const { name } = this;
    const session = this.#session;
    this.#declaring = this.#declaring.then(async () => {
      if (!this.valid) return;
      // The release must follow the answer, so only the end of the session ends this wait.
      const acquire = () => session.call("acquireLease", { name, waitMs: 0n, ...declaration }, { timeoutMs: Infinity });
      const { token, checkpoint } = (await acquire().catch(() => undefined)) ?? {};
      if (token === this.token) this.checkpoints.receive(checkpoint);
      if (token === undefined || token === this.token) return;
      this.lose("lost");
      await retryOrGiveUp(session, () => session.call("releaseLease", { name, token }));
    });
  }

  /** Stops the holder if its heartbeat is overdue, and otherwise checks again when the next one is due. */
  #watchHeartbeat(): void {
    clearTimeout(this.#timer);
    const dueAt = this.term?.heartbeatDueAt;
    if (!this.valid || !dueAt) return;
    // The time is rounded up, so that the checks of many terms wake the process only once.
    const leftMs = Math.ceil(dueAt / CHECK_MS) * CHECK_MS - now();
    this.#timer = setTimeout(() => this.#watchHeartbeat(), Math.min(Math.max(leftMs, 1), CHECK_MAX_MS)).unref();
  }

  /** Signals the holder to stop. The handle never becomes valid again. */
  lose(cause: string): void {
    clearTimeout(this.#timer);
    this.#expiry.delete(this);
    if (cause === "released" || !STILL_HELD.includes(cause)) this.#lostBy ??= cause;
    if (!this.signal.aborted) this.#stopped.abort(this.#toError(cause));
  }

  #toError(cause: string, options: ErrorOptions = {}): LeaseLost {
    const message = `lease ${JSON.stringify(this.name)} (token ${this.token}) must not be used any more: ${cause}`;
    return new LeaseLost(message, { ...options, reason: "LEASE_LOST", facts: { cause, token: `${this.token}` } });
  }

  release(): Promise<boolean> {
    this.#release ??= new Promise((resolve, reject) => {
      const { name, token } = this;
      const message = `the release of lease ${JSON.stringify(name)} is not confirmed yet, and is being retried`;
      const onDelay = (): void => reject(new Indefinite(message, { reason: "CLIENT_TIMEOUT" }));
      // The request is deferred, so that `lose` below stops the holder before the cluster can pass the lease on.
      // It follows any declaration, which could otherwise acquire the lease again, and any checkpoint.
      void Promise.all([this.#declaring, this.checkpoints.settled()]).then(async () => {
        const release = () => this.#session.call("releaseLease", { name, token, ...this.ending });
        const answer = await retryOrGiveUp(this.#session, release, onDelay);
        // The cluster confirms a release even after a kill.
        // So the lease was held only if this agent itself has ended it.
        const { cause = "" } = (this.signal.reason as LeaseLost).facts;
        const wasHeld = answer !== undefined && STILL_HELD.includes(cause);
        // `onDelay` may have rejected the first promise. Later calls get the real answer.
        this.#release = Promise.resolve(wasHeld);
        this.#onReleased();
        resolve(wasHeld);
      });
    });
    this.lose("released");
    this.term?.advance("granted", "ended");
    return this.#release;
  }

  /** Does not throw for an unconfirmed release, because the work is done and the release goes on. */
  async [Symbol.asyncDispose](): Promise<void> {
    await this.release().catch(() => {});
  }
}

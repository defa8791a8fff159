/**
 * Campaigns for a lease, and runs a function while this replica holds it.
 *
 * A promise cannot be cancelled. So the lease is released, and the next campaign starts, only after the function has
 * ended. The exception is a missed heartbeat, after which the session's watchdog may release the lease earlier.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { now } from "../base/clock.js";
import { describe } from "../base/descriptions.js";
import { type LeaseLost, SwitchedOff, TenureError } from "../base/errors.js";
import { TermEnd } from "../base/generated/tenure/v1/election_pb.js";
import { type Logger, logByFamily, warnOnce } from "../base/log.js";
import { pause, withAny } from "../base/signals.js";
import { withStack } from "../base/stacks.js";
import type { Connection, Session } from "../session/connection/types.js";
import type { Declaration, HeldLease, Lease } from "../session/leases/lease.js";
import { campaign, isTransient, releaseTerm } from "../session/leases/leases.js";
import type { Turns } from "../session/replica.js";
import { kills, switchedOff, watchSwitches } from "../session/switches.js";
import type { LeaderSettings } from "./leader-options.js";
import { KEYS_WAIT_MS, OpenKeys } from "./open-keys.js";
import { TermStreaks } from "./term-streaks.js";

const RETRY_MS = 200;
const STUCK_MS = 5_000;
const ERROR_BYTES_MAX = 1_024;
/** The ends of terms whose function was asked to stop. The cluster knows the other causes itself. */
const ENDS_BY_CAUSE: Record<string, TermEnd> = {
  closing: TermEnd.SHUTDOWN,
  expiring: TermEnd.SESSION_EXPIRED,
  stalled: TermEnd.STALLED,
  not_started: TermEnd.NOT_STARTED,
};

interface Ending {
  readonly end: TermEnd;
  readonly error?: string;
}

export interface Term {
  readonly connection: Connection;
  readonly lease: HeldLease;
  readonly keys: OpenKeys;
  readonly heartbeatMs: number;
  /** True until the function has ended. Timers and servers that it has started keep its context for longer. */
  isRunning: boolean;
}

/** The term whose function the calling code belongs to. */
export const currentTerm = new AsyncLocalStorage<Term>();

export class Leader {
  readonly #label: string;
  /** Set while the function is running. */
  #term: Term | undefined;
  #isServing = false;
  #isRemoved = false;
  /** Ends the present campaign, or the delay before the next. */
  #wait: AbortController | undefined;
  /** Resolves when the latest removal is complete, or has been undone. */
  removed: Promise<void> | undefined;
  #endRemoval: (() => void) | undefined;
  readonly #logged = new Set<string>();
  /** The latest message about waiting or a switch since the last term. */
  #status = "";
  #streaks = new TermStreaks();
  /** The settings with which the latest campaign has declared the election. */
  #declared: LeaderSettings | undefined;

  constructor(
    private readonly connection: Connection,
    private readonly name: string,
    private fn: (lease: Lease) => unknown,
    private settings: LeaderSettings,
    private readonly log: Logger,
  ) {
    this.#label = `leader ${JSON.stringify(name)}`;
  }

  get working(): boolean {
    return this.#term !== undefined;
  }

  /** Stops the current function, which might otherwise run the old code forever. Undoes a pending removal. */
  replace(fn: (lease: Lease) => unknown, settings: LeaderSettings): void {
    this.fn = fn;
    this.settings = settings;
    this.#streaks = new TermStreaks();
    this.#isRemoved = false;
    this.#endRemoval?.();
    if (this.#isServing) this.#setTerm(this.#term);
    this.#stopTerm("closing");
  }

  /** Stops the function gracefully, and leaves the queue. Calls `onEnd` as `removed` resolves. */
  remove(onEnd: () => void): void {
    this.removed = new Promise((resolve) => {
      this.#endRemoval = () => resolve(onEnd());
    });
    if (!this.#isServing) this.#endRemoval?.();
    this.#isRemoved = true;
    this.#wait?.abort();
    this.#stopTerm("removed");
  }

  /** Stops the function for a shutdown. `finishMs` limits the wait for open keys. */
  close(finishMs: number): void {
    this.#term?.lease.setHeartbeatTimeout(0); // A shutdown has its own deadline for the cleanup.
    this.#term?.keys.stop("closing", finishMs);
  }

  #stopTerm(cause: string, waitMs = KEYS_WAIT_MS): void {
    if (!this.#term?.lease.valid) return;
    const { lease, keys, heartbeatMs } = this.#term;
    const isFirstStop = !keys.finished;
    keys.stop(cause, waitMs);
    // A function whose next key is held back can send no heartbeat.
    if (isFirstStop && heartbeatMs && lease.valid) lease.setHeartbeatTimeout(heartbeatMs + KEYS_WAIT_MS);
  }

  /**
   * Campaigns until a shutdown or a removal, and until the function has ended. Never rejects.
   *
   * `stop` ends the campaign, but a running function continues until `close`.
   */
  async serve(stop: AbortSignal, turns?: Turns): Promise<void> {
    this.#isServing = true;
    this.#setTerm(undefined);
    const isOver = (): boolean => stop.aborted || this.#isRemoved;
    while (!isOver()) {
      let delayMs = RETRY_MS;
      try {
        await turns?.take();
        const session = await this.connection.session({ signal: stop });
        if (isOver()) break;
        const lease = await withAny([stop, session.signal], (over) => this.#campaign(session, over));
        if (lease) {
          await turns?.take();
          delayMs = await this.#lead(session, lease, stop);
        }
      } catch (error) {
        // The replica reports an outage, and the next campaign reports a switch.
        if (!isOver() && !isTransient(error) && !(error instanceof SwitchedOff)) {
          this.#streaks.addRejection();
          delayMs = this.#streaks.backoffMs();
          this.#warnOfRejection(error);
        }
      }
      if (isOver()) break;
      this.#wait = new AbortController();
      await pause(delayMs, stop, this.#wait.signal);
    }
    this.#isServing = false;
    this.connection.watch?.(this.name, undefined);
    this.#endRemoval?.();
  }

  #setTerm(term: Term | undefined): void {
    this.#term = term;
    const { heartbeatMs } = term ?? this.settings;
    const { name } = this;
    this.connection.watch?.(name, { kind: "leader", lease: name, heartbeatMs, term: term?.lease.term?.shared });
  }

  #report(level: keyof Logger, cause: string, message: string): void {
    logByFamily(this.log, level, this.name, cause, message);
  }

  /** Waits for the lease. During a switch, it stays out of the queue, and returns nothing once the switch has ended. */
  async #campaign(session: Session, over: AbortController): Promise<HeldLease | undefined> {
    const { signal } = over;
    this.#wait = over;
    let wasOffAtStart: boolean | undefined;
    const unsubscribe = watchSwitches(session, this.name, (applying) => {
      const first = applying.find(kills) ?? applying[0];
      const error = first && switchedOff(this.#label, first);
      const status = error?.message ?? `${this.#label} waits for its lease`;
      if (status !== this.#status) this.#report(error ? "warn" : "info", first?.switchId ?? "waits", status);
      this.#status = status;
      // The first call sets the state in which the campaign starts. A change in either direction ends it.
      wasOffAtStart ??= Boolean(error);
      if (wasOffAtStart !== Boolean(error)) over.abort(error);
    });
    this.#declared = this.settings;
    try {
      if (!wasOffAtStart)
        return await campaign(this.connection, session, this.name, toDeclaration(this.settings), signal);
      if (!signal.aborted) await once(signal, "abort");
    } catch (error) {
      if (error !== signal.reason) throw error;
    } finally {
      this.#wait = undefined;
      unsubscribe();
    }
    return undefined;
  }

  /** Serves one term, and returns the delay before the next campaign. */
  async #lead(session: Session, lease: HeldLease, stop: AbortSignal): Promise<number> {
    if (stop.aborted) lease.lose("closing");
    if (this.#isRemoved) lease.lose("removed");
    // The cluster leaves the lease alone if the kill names a job.
    const unsubscribe = watchSwitches(session, this.name, (applying) => {
      if (applying.some(kills)) lease.lose("killed");
    });
    if (!lease.term?.advance("granted", "running")) lease.lose("not_started");
    // The options may have been replaced since the campaign began.
    if (this.#declared !== this.settings) lease.declare(toDeclaration(this.settings));
    this.#logged.clear();
    this.#status = "";
    const startedAt = now();
    const ending = lease.valid ? await this.#callFunction(lease, stop) : endingAfterStop(lease);
    lease.term?.end();
    unsubscribe();
    // A reload stops the function as a shutdown does, but the replica stays.
    lease.ending = ending.end === TermEnd.SHUTDOWN && !stop.aborted ? {} : ending;
    releaseTerm(this.connection, lease);
    const isByChoice = causeOf(lease) === "released";
    const status = `steps down: ${isByChoice ? "its function has ended" : causeOf(lease)}`;
    this.#report("info", status, `${this.#label} ${status}`);
    const termMs = now() - startedAt;
    this.#streaks.add(ending.end, termMs);
    if (this.#streaks.keepsReturning) this.#warnOfReturns();
    return isByChoice || ending.end === TermEnd.STALLED ? this.#streaks.backoffMs(termMs) : RETRY_MS;
  }

  /** Calls the leader's function. Logs an error if it fails, or keeps running after the lease is lost. */
  async #callFunction(lease: HeldLease, stop: AbortSignal): Promise<Ending> {
    const { fn } = this;
    const { heartbeatMs } = this.settings;
    let timer: NodeJS.Timeout | undefined;
    const expectEnd = (): void => {
      if (!stop.aborted) lease.term?.noteStop();
      this.#setTerm(term); // The watchdog now follows the term.
      if (causeOf(lease) === "stalled") {
        const why = `it has not called lease.heartbeat() for ${heartbeatMs / 1_000} s`;
        this.#report("warn", "stalled", `${this.#label} must stop: ${why}`);
      }
      const problem = `the function of ${this.#label} has not stopped (${causeOf(lease)}), so this replica cannot lead again`;
      const remedy = "Pass lease.signal to the calls that it waits for";
      timer = setTimeout(() => this.#report("error", "stuck", `${problem}. ${remedy}`), STUCK_MS).unref();
    };
    lease.signal.addEventListener("abort", expectEnd);
    const term = {
      connection: this.connection,
      lease,
      keys: new OpenKeys(lease, this.log),
      heartbeatMs,
      isRunning: true,
    };
    this.#setTerm(term);
    // The other half of a transfer's time is left for the cleanup.
    lease.onTransfer = (leftMs) => {
      if (term.isRunning) this.#stopTerm("transferring", leftMs / 2);
    };
    lease.setHeartbeatTimeout(heartbeatMs);
    if (!heartbeatMs) lease.heartbeatLog = this.log;
    this.#report("info", "leads", `${this.#label} leads with fencing token ${lease.token}`);
    const unlessStopped = (own: Ending) =>
      lease.valid || causeOf(lease) === "released" ? own : endingAfterStop(lease);
    try {
      // The release would abort the keys that a stopping function has left open.
      await currentTerm.run(term, async () => fn(lease)).finally(() => term.keys.finished);
      return unlessStopped({ end: TermEnd.RETURNED });
    } catch (error) {
      if (isStop(error, lease.signal)) return endingAfterStop(lease);
      this.#report("error", `fails ${kindOf(error)}`, `the function of ${this.#label} has failed: ${withStack(error)}`);
      return unlessStopped({ end: TermEnd.FAILED, error: summarize(error) });
    } finally {
      term.isRunning = false;
      this.#setTerm(undefined);
      lease.signal.removeEventListener("abort", expectEnd);
      clearTimeout(timer);
    }
  }

  #warnOfReturns(): void {
    const problem = `the function of ${this.#label} keeps returning at once, and each return passes the lease on`;
    const risk = "Timers and promises that it has started continue without the lease, so they may run on every replica";
    const remedy = "Let the function last as long as its work, and stop that work when lease.signal aborts";
    warnOnce(this.log, `returns ${this.name.split(":")[0]}`, `${problem}. ${risk}. ${remedy}`);
  }

  /** Logs each kind of rejection once between two terms. */
  #warnOfRejection(error: unknown): void {
    const kind = kindOf(error);
    if (this.#logged.has(kind)) return;
    this.#logged.add(kind);
    this.#report("warn", kind, `${this.#label} cannot campaign, retrying: ${describe(error)}`);
  }
}

const toDeclaration = ({ election }: LeaderSettings): Declaration => ({ election, stepsDown: true });

const endingAfterStop = (lease: Lease): Ending => ({ end: ENDS_BY_CAUSE[causeOf(lease) ?? ""] ?? TermEnd.UNSPECIFIED });

/** Returns the start of an error, as one line that the cluster accepts. */
function summarize(error: unknown): string {
  const line = describe(error)
    .replace(/[\p{C}\p{Z}]/gu, " ")
    .normalize();
  return line.slice(0, new TextEncoder().encodeInto(line, new Uint8Array(ERROR_BYTES_MAX)).read);
}

/** Returns what errors with the same cause have in common. Their messages may differ by the leader's name. */
const kindOf = (error: unknown): string =>
  (error instanceof TenureError && error.reason) || describe(error).replace(/:.*/s, "");

const causeOf = (lease: Lease): string | undefined => (lease.signal.reason as LeaseLost).facts.cause;

/** Returns whether an error only reports the abort. Libraries throw the signal's reason, wrap it, or have their own. */
export function isStop(error: unknown, { aborted, reason }: AbortSignal): boolean {
  if (!aborted || !(error instanceof Error)) return false;
  return error === reason || error.cause === reason || /Abort/.test(error.name + error.constructor.name);
}

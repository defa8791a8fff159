/**
 * Campaigns for a lease, and runs a function while this replica holds it.
 *
 * A promise cannot be cancelled. So the lease is released, and the next campaign starts, only after the function has
 * ended.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { text, wrongValue } from "../base/arguments.js";
import { type LeaseLost, SwitchedOff } from "../base/errors.js";
import type { Logger } from "../base/log.js";
import type { Connection, Session } from "../session/connection/types.js";
import type { HeldLease, Lease } from "../session/leases/lease.js";
import { acquireLease, isOutage } from "../session/leases/leases.js";
import { pause, withAny } from "../session/leases/signals.js";
import { kills, switchedOff, watchSwitches } from "../session/switches.js";
import { describe, withStack } from "./failures.js";

const NAME_BYTES_MAX = 128;
/** An outer space, a final "*", a "/", or an unprintable character. `(?! )` permits plain spaces inside the name. */
const FORBIDDEN_IN_NAME = /^ |[ *]$|(?! )[/\p{C}\p{Z}]/u;
const RETRY_MS = 200;
const BACKOFF_MS = 1_000;
const STUCK_MS = 5_000;

/** The connection of the agent whose leader function the calling code belongs to. */
export const leadingIn = new AsyncLocalStorage<Connection>();

/** Returns the normalized name. It must be valid for a job too, because a switch could not name it otherwise. */
export function leaderName(given: unknown): string {
  const name = text(given, "name").normalize();
  if (name && Buffer.byteLength(name) <= NAME_BYTES_MAX && !FORBIDDEN_IN_NAME.test(name)) return name;
  const allowed = `1 to ${NAME_BYTES_MAX} bytes of printable text without "/", outer spaces, or "*" at the end`;
  throw wrongValue("name", allowed, given);
}

export class Leader {
  readonly #label: string;
  /** Set while the function is running. */
  #lease: HeldLease | undefined;
  readonly #logged = new Set<string>();

  constructor(
    private readonly connection: Connection,
    private readonly name: string,
    private fn: (lease: Lease) => unknown,
    private readonly log: Logger,
  ) {
    this.#label = `leader ${JSON.stringify(name)}`;
  }

  get working(): boolean {
    return this.#lease !== undefined;
  }

  /** Stops the current function, which might otherwise run the old code forever. */
  replace(fn: (lease: Lease) => unknown): void {
    this.fn = fn;
    this.#lease?.lose("closing");
  }

  /** Campaigns until `stop` has aborted and the function has ended. Never rejects. */
  async serve(stop: AbortSignal): Promise<void> {
    while (!stop.aborted) {
      let delayMs = RETRY_MS;
      try {
        const session = await this.connection.session({ signal: stop });
        const lease = await withAny([stop, session.signal], (over) => this.#campaign(session, over));
        if (lease) delayMs = await this.#lead(session, lease, stop);
      } catch (error) {
        if (stop.aborted) return;
        // The worker reports an outage, and the next campaign reports a switch.
        if (!isOutage(error) && !(error instanceof SwitchedOff)) {
          delayMs = backoffMs();
          this.#logOnce("warn", `${this.#label} cannot campaign, retrying: ${describe(error)}`);
        }
      }
      await pause(delayMs, stop);
    }
  }

  /** Waits for the lease. During a switch, it stays out of the queue, and returns nothing once the switch has ended. */
  async #campaign(session: Session, over: AbortController): Promise<HeldLease | undefined> {
    const { signal } = over;
    let wasOffAtStart: boolean | undefined;
    const unsubscribe = watchSwitches(session, this.name, (applying) => {
      const first = applying.find(kills) ?? applying[0];
      const error = first && switchedOff(this.#label, first);
      if (error) this.#logOnce("warn", error.message);
      else this.#logOnce("info", `${this.#label} waits for its lease`);
      // The first call sets the state in which the campaign starts. A change in either direction ends it.
      wasOffAtStart ??= Boolean(error);
      if (wasOffAtStart !== Boolean(error)) over.abort(error);
    });
    try {
      if (!wasOffAtStart) return await acquireLease(this.connection, this.name, { wait: Infinity, signal });
      if (!signal.aborted) await once(signal, "abort");
      return undefined;
    } finally {
      unsubscribe();
    }
  }

  /** Serves one term, and returns the delay before the next campaign. */
  async #lead(session: Session, lease: HeldLease, stop: AbortSignal): Promise<number> {
    const close = (): void => lease.lose("closing");
    stop.addEventListener("abort", close);
    // The cluster leaves the lease alone if the kill names a job.
    const unsubscribe = watchSwitches(session, this.name, (applying) => {
      if (applying.some(kills)) lease.lose("killed");
    });
    this.#logged.clear();
    if (lease.valid && !stop.aborted) await this.#callFunction(lease);
    unsubscribe();
    stop.removeEventListener("abort", close);
    // The name stays taken in this agent until the release is confirmed, so a shutdown need not wait for a sidecar.
    void lease[Symbol.asyncDispose]();
    const isByChoice = causeOf(lease) === "released";
    this.log.info(`${this.#label} steps down: ${isByChoice ? "its function has ended" : causeOf(lease)}`);
    return isByChoice ? backoffMs() : RETRY_MS;
  }

  /** Calls the leader's function. Logs an error if it fails, or keeps running after the lease is lost. */
  async #callFunction(lease: HeldLease): Promise<void> {
    const { fn } = this;
    let timer: NodeJS.Timeout | undefined;
    const expectEnd = (): void => {
      const problem = `the function of ${this.#label} has not stopped (${causeOf(lease)}), so this replica cannot lead again`;
      const remedy = "Pass lease.signal to the calls that it waits for";
      timer = setTimeout(() => this.log.error(`${problem}. ${remedy}`), STUCK_MS).unref();
    };
    lease.signal.addEventListener("abort", expectEnd);
    this.#lease = lease;
    this.log.info(`${this.#label} leads with fencing token ${lease.token}`);
    try {
      await leadingIn.run(this.connection, () => fn(lease));
    } catch (error) {
      if (!isStop(error, lease.signal))
        this.log.error(`the function of ${this.#label} has failed: ${withStack(error)}`);
    } finally {
      this.#lease = undefined;
      lease.signal.removeEventListener("abort", expectEnd);
      clearTimeout(timer);
    }
  }

  /** Logs each message once between two terms, because a rejected campaign is repeated every second. */
  #logOnce(level: keyof Logger, message: string): void {
    if (!this.#logged.has(message)) this.log[level](message);
    this.#logged.add(message);
  }
}

const backoffMs = (): number => BACKOFF_MS * (1 + Math.random() / 5);

const causeOf = (lease: Lease): string | undefined => (lease.signal.reason as LeaseLost).facts.cause;

/** Returns whether an error only reports the abort. Libraries throw the signal's reason, wrap it, or have their own. */
function isStop(error: unknown, { aborted, reason }: AbortSignal): boolean {
  if (!aborted || !(error instanceof Error)) return false;
  return error === reason || error.cause === reason || /Abort/.test(error.name + error.constructor.name);
}

/** Follows abandoned acquires, and releases the leases that no caller has received (requirements 9 and 14). */

import type { Answer } from "./messages.js";
import type { SessionEvent } from "./types.js";

export class StrayLeases {
  private readonly owned = new Map<string, bigint>();
  private readonly strays = new Map<string, bigint>();

  constructor(
    private readonly isAwaited: (name: string) => boolean,
    private readonly release: (name: string, token: bigint) => void,
  ) {}

  own(name: string, token: bigint): void {
    this.owned.set(name, token);
  }

  disown(name: string, token: bigint | undefined): void {
    if (this.owned.get(name) === token) this.owned.delete(name);
  }

  /** Notes a lease that the session holds. It is released unless a caller owns it, or may still get it. */
  add(name: string, token: bigint): void {
    if (token > (this.strays.get(name) ?? 0n)) this.strays.set(name, token);
    this.sweep(name);
  }

  observe(event: SessionEvent): void {
    if (event.case === "attached") for (const { name, token } of event.value.held) this.add(name, token);
    if (event.case === "granted") this.add(event.value.name, event.value.token);
    if (event.case !== "leaseLost") return;
    // A killed lease keeps its place until it is released.
    if (event.value.cause === "killed") this.add(event.value.name, event.value.token);
    else this.disown(event.value.name, event.value.token);
  }

  /** Releases the lease if it is a stray, unless an acquire that is still waiting may return it. */
  sweep(name: string): void {
    const token = this.strays.get(name);
    if (token === undefined || this.isAwaited(name)) return;
    this.strays.delete(name);
    if (this.owned.get(name) !== token) this.release(name, token);
  }
}

/** The outcomes of acquires whose callers have left. A confirmed cancellation saves a read of the lease. */
export class Withdrawals {
  readonly #byLease = new Map<string, Promise<boolean>>();
  readonly #byCall = new Map<number, (isCancelled: boolean) => void>();

  expect(call: number, lease: string): void {
    const outcome = new Promise<boolean>((resolve) => this.#byCall.set(call, resolve));
    this.#byLease.set(lease, outcome);
    void outcome.then(() => this.#byLease.delete(lease));
  }

  find(lease: string): Promise<boolean> | undefined {
    return this.#byLease.get(lease);
  }

  receive(answer: Answer): void {
    const reason = answer.type === "failure" && answer.failure.reason;
    if (reason === "CLIENT_TIMEOUT") return; // The thread cancels the acquire next, and reports that too.
    this.#byCall.get(answer.call)?.(reason === "WAIT_CANCELLED");
    this.#byCall.delete(answer.call);
  }

  /** The end of the session undoes every acquire. */
  end(): void {
    for (const resolve of this.#byCall.values()) resolve(true);
  }
}

/** Releases the leases of a session that no caller has received (requirements 9 and 14). */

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

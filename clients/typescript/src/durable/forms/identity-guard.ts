/**
 * Rejects a call whose identifying arguments are changed in place. A wrapped function starts later than its call and
 * sees the live objects, so its result could otherwise be stored under the identity of other work.
 */

import { invalid } from "../../base/arguments.js";
import type { RunState } from "../state.js";

export class IdentityGuard {
  readonly #identityAtCall: string;

  constructor(
    private readonly state: RunState,
    private readonly label: string,
    /** Computes the call's identity from the present content of its arguments. */
    private readonly readIdentity: () => string,
  ) {
    this.#identityAtCall = readIdentity();
  }

  /** Throws if an earlier effect has changed its own arguments into those of this call. */
  rejectIfLeftByEffect(): void {
    if (!this.state.mutated.has(this.#identityAtCall)) return;
    this.#reject("an earlier call has changed them to these, so it may be the same call");
  }

  rejectIfChanged(): void {
    if (this.readIdentity() !== this.#identityAtCall) this.#reject("have changed since the call");
  }

  async runStep<T>(invoke: () => T): Promise<Awaited<T>> {
    this.rejectIfChanged();
    return await invoke();
  }

  /** An effect is checked before this (durable/effects.ts), because an error here would leave it in doubt. */
  async runEffect<T>(invoke: () => T): Promise<Awaited<T>> {
    try {
      return await invoke();
    } finally {
      this.#noteMutation();
    }
  }

  /** Remembers an identity that the effect has changed. A second call with the same objects would look like new work. */
  #noteMutation(): void {
    try {
      if (this.readIdentity() !== this.#identityAtCall) this.state.mutated.add(this.readIdentity());
    } catch {} // The function has removed the property that is its key.
  }

  #reject(how: string): never {
    const problem = `${this.label} was not called, because its arguments identify it and ${how}`;
    const error = invalid("key", `${problem}. Pass a copy, or a key that does not change`);
    this.state.reject(Symbol(), error);
    throw error;
  }
}

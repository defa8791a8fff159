/** The description of a call that the wrappers and the agent loops give to the engine. */

import type { Shown } from "../jobs/reporting/call-log.js";
import type { CallInputs } from "./call-inputs.js";
import type { Entry } from "./journal/entries.js";
import type { TaskLocation } from "./journal/locations.js";

/** The user's function, and the object that it is called on. Calls that share a result must agree in both. */
export interface Callee {
  readonly fn: unknown;
  readonly self?: unknown;
}

/** One call of a step or an effect. */
export interface Call<T> {
  readonly name: string;
  /** The texts that operators see. */
  readonly description: { name: string; detail: string };
  /** How the call is reported, beyond its description. Tenure's own steps lack it, and are not reported. */
  readonly shown?: Partial<Shown>;
  /** Chooses the caught errors that are replayed. Without it, none is. */
  readonly keepsError?: (error: unknown) => boolean;
  /** True for the step around a tool's own step or effect. It stores only the errors that the model is told. */
  readonly isWrapper?: boolean;
  /** Missing for a call that an agent loop makes itself. */
  readonly inputs?: CallInputs | undefined;
  readonly callee: Callee;
  readonly work: () => T | PromiseLike<T>;
  /** Throws if the call must not start after all. */
  readonly check?: () => void;
  /** Called when a step has no stored result. `lostMs` is when a result that is gone was saved, or 0. */
  readonly onMissing?: (lostMs: bigint) => Promise<void>;
  /** Chooses the results that a step stores. */
  readonly keeps?: (value: unknown) => boolean;
}

/** Runs the user's code, and marks its errors as ones that the handler may catch and still succeed. */
export type RunUserCode = <R>(code: () => R | PromiseLike<R>) => Promise<R>;

/** The part of a call's `JournaledCall` (journaled-calls.ts) that the state of its run uses. */
export interface OpenCall {
  readonly entry: Entry;
  readonly location: TaskLocation;
  readonly ownErrors: Set<unknown>;
  readonly isUnknown: boolean;
  readonly firstOccurrence: string;
  run<T>(key: string, work: () => Promise<T>): Promise<T>;
  bindEarlierErrors(): void;
}

/** The numbers of the identical calls of a step that are running or have returned. */
export class TakenNumbers {
  readonly #numbers = new Set<number>();
  /** The search for a number starts here. From 0, it would take quadratic time over many calls. */
  lowestFree = 0;

  has(number: number): boolean {
    return this.#numbers.has(number);
  }

  add(number: number): void {
    this.#numbers.add(number);
    while (this.#numbers.has(this.lowestFree)) this.lowestFree++;
  }

  delete(number: number): void {
    this.#numbers.delete(number);
    this.lowestFree = Math.min(this.lowestFree, number);
  }
}

/** The public functions of durable calls and models. Re-exports would load those parts into every program. */

import type { EffectOptions, KeyOptions } from "../durable/forms/decorators.js";
import type { MeteredFetchOptions } from "../models/metering/fetch.js";
import { durable, marks, metering, providers } from "./wiring.js";

/**
 * Wraps a function that is expensive but safe to repeat, such as a model call. Later attempts get the stored result.
 *
 * Every call counts, so the third identical call is a third step. If the handler catches an error and then starts an
 * effect, later attempts get that error too. A call with other inputs than its stored result runs again. Define it
 * outside the handler. Called outside a run, it just calls `fn`.
 */
export function step<A extends unknown[], T, This = unknown>(
  name: string,
  fn: (this: This, ...args: A) => T,
  options: NoInference<KeyOptions<A, This>> = {},
): (this: This, ...args: A) => Promise<Awaited<T>> {
  return durable().step<A, T, This>(name, fn, options);
}

/**
 * Wraps a function that must happen once, such as a payment, across all attempts at an occurrence.
 *
 * If `fn` throws without proof that it has done nothing, the effect is in doubt. A call with other inputs than its
 * stored outcome is held. Define it outside the handler. Outside a run, the call rejects.
 */
export function effect<A extends unknown[], T, This = unknown>(
  name: string,
  fn: (this: This, ...args: A) => T,
  options: NoInference<EffectOptions<A, Awaited<T>, This>> = {},
): (this: This, ...args: A) => Promise<Awaited<T>> {
  return durable().effect<A, T, This>(name, fn, options);
}

/**
 * Marks a class whose instances say which work a call is, such as an order. As inputs, they are compared whole.
 *
 * Call it with the class, or use it as a class decorator. It also covers subclasses. All own fields count, whatever
 * their names. Nothing can read `#private` fields, so a class that has any needs its own `toJSON` that returns them.
 */
export function data<T extends object>(target: T, _context?: unknown): T {
  return marks().data(target);
}

/**
 * Marks a class whose instances never say which work a call is, such as a client or a cache. They are never compared.
 *
 * Call it with the class, or use it as a class decorator. It also covers subclasses. It takes a single object or
 * function too. The variables that a marked function captures are not compared.
 */
export function resource<T extends object>(target: T, _context?: unknown): T {
  return marks().resource(target);
}

/** Returns a `fetch` for the OpenAI, Anthropic and AI SDKs. One serves all runs of a process. */
export function meteredFetch(options: MeteredFetchOptions = {}): typeof fetch {
  return metering().meteredFetch(options);
}

/** Wraps a handler, so that a provider's throttling, overload or outage defers the run and uses up no attempt. */
export function patient<A extends unknown[], R>(
  handler: (...args: A) => R,
  options: { /** The shared limit to hold for the delay, or null to hold none. */ limit?: string | null } = {},
): (...args: A) => Promise<Awaited<R>> {
  return providers().patient(handler, options);
}

/** Keeps the options from deciding the types of the function. `NoInfer` would need TypeScript 5.4. */
type NoInference<T> = [T][T extends unknown ? 0 : never];

/** Lets agent loops and the public API recognize the objects that they pass to each other. */

/** For each context that a framework has passed to a tool, the key of its loop, which stands for it in a call. */
export const toolContexts = new WeakMap<object, string>();

/** Marks the prototype of `Run`. A run is new in each attempt, so it is neither a loop's identity nor its state. */
export const IS_RUN = Symbol("tenure.run");

export function isRun(value: unknown): boolean {
  if (typeof value !== "object" || value === null) return false;
  // Ask the prototype, as `instanceof` does. A user's proxy may claim to have every property.
  return IS_RUN in Object(Object.getPrototypeOf(value));
}

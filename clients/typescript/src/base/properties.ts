/** Reads nested properties of values whose shape is unknown, such as the errors of other libraries. */

export function get(value: unknown, ...path: string[]): unknown {
  return path.reduce((holder, name) => (holder as Record<string, unknown> | undefined)?.[name] ?? undefined, value);
}

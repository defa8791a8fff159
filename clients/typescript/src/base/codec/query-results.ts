/**
 * The stored form of a result of node-postgres: its public fields, without its parsers.
 *
 * The first caller keeps the original. As an argument, that counts by the name of its class and by its simple fields, so
 * a replayed result has both too. The names are stored, because a bundler may change them.
 */

import { isPlainObject, typeName } from "./json.js";

const CLASS_NAMES = "tenure/pg";

class ReplayedResult {
  declare rows: unknown[];

  /** Like the original, this class has a method, so its instances do not count as plain data. */
  addRow(row: unknown): void {
    this.rows.push(row);
  }
}

/** Returns the stored form of a query's result, or undefined for any other value. */
export function flattenQueryResult(value: unknown): object | undefined {
  if (typeof value !== "object" || value === null || isPlainObject(value)) return undefined;
  if (!("addCommandComplete" in value || value instanceof ReplayedResult)) return undefined;
  if (!("fields" in value) || !Array.isArray(value.fields)) return undefined;
  const data = Object.entries(value).filter(([name, each]) => !name.startsWith("_") && typeof each !== "function");
  const fields = value.fields.map((each) => ({ ...each }));
  return { [CLASS_NAMES]: [typeName(value), typeName(value.fields[0])], ...Object.fromEntries(data), fields };
}

/** Returns the result whose stored form is `stored`, or else that object itself. */
export function restoreQueryResult(stored: Record<string, unknown>): object {
  if (!Array.isArray(stored[CLASS_NAMES]) || !Array.isArray(stored.fields)) return stored;
  const { [CLASS_NAMES]: names, ...data } = stored;
  const [resultName, fieldName] = names as string[];
  const Result = Object.defineProperty(class extends ReplayedResult {}, "name", { value: resultName });
  const Field = Object.defineProperty(class {}, "name", { value: fieldName });
  return Object.assign(new Result(), data, { fields: stored.fields.map((each) => Object.assign(new Field(), each)) });
}

/** Returns whether a stored value contains a query's result. */
export function hasQueryResult({ buffer, byteOffset, length }: Uint8Array): boolean {
  return Buffer.from(buffer, byteOffset, length).includes(`{"${CLASS_NAMES}":["list",`);
}

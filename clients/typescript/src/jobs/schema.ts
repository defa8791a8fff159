/** Validation of payloads with any library that implements Standard Schema, such as zod, valibot or arktype. */

import { invalid } from "../base/arguments.js";
import { FinalError } from "../base/outcomes.js";

interface Issue {
  readonly message: string;
  readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] | undefined;
}
type Validated<T> = { readonly value: T; readonly issues?: undefined } | { readonly issues: readonly Issue[] };

/** The part of Standard Schema that the client uses. */
export interface Schema<T> {
  readonly "~standard": {
    readonly validate: (value: unknown) => Validated<T> | Promise<Validated<T>>;
    readonly types?: { readonly output: T } | undefined;
  };
}

const ISSUES_SHOWN = 10;

export function checkSchema(schema: Schema<unknown> | undefined): void {
  if (schema !== undefined && typeof schema?.["~standard"]?.validate !== "function") {
    const message = "schema must be a Standard Schema, such as z.object({ ... }) of zod 3.24 or later";
    throw invalid("schema", message);
  }
}

/** Returns the schema's output. Throws `Permanent`, because every attempt gets the same payload. */
export async function validate<T>(schema: Schema<T>, payload: unknown): Promise<T> {
  const result = await schema["~standard"].validate(payload);
  if (!result.issues) return result.value;
  const lines = result.issues.slice(0, ISSUES_SHOWN).map(({ path = [], message }) => {
    const keys = Array.from(path, (part) => String(typeof part === "object" ? part.key : part));
    return `${["payload", ...keys].join(".")}: ${message}`;
  });
  throw new FinalError(`the payload does not match the job's schema: ${lines.join("; ")}`);
}

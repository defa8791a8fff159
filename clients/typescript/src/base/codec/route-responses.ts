/** The responses with which a web route answers its caller. They are stored whole, so that a duplicate gets the same. */

import { isResponse, type Stored, writeResponse } from "./results.js";
import { VALUE_BYTES_MAX } from "./values.js";

/** A `Response` does not tell a stream from a complete body, so one that takes longer to read counts as a stream. */
const READ_MS = 1_000;

/** Returns whether the program has built this response itself. One from `fetch` has another type. */
export const isRouteResponse = (value: unknown): value is Response => isResponse(value) && value.type === "default";

export async function storeRouteResponse<T extends Response>(value: T): Promise<Stored<T>> {
  try {
    const bytes = writeResponse(value.status, await readBody(value.clone()), [...value.headers]);
    if (bytes.length > VALUE_BYTES_MAX)
      throw new Error(`it has ${bytes.length} bytes, and the limit is ${VALUE_BYTES_MAX}`);
    return { value, bytes };
  } catch (error) {
    return { value, whyNot: error instanceof Error ? error.message : "reading it failed" };
  }
}

async function readBody({ body }: Response): Promise<Buffer> {
  const chunks: Uint8Array[] = [];
  let size = 0;
  const write = (chunk: Uint8Array): void => {
    size += chunk.length;
    if (size > VALUE_BYTES_MAX) throw new RangeError();
    chunks.push(chunk);
  };
  const timeout = new AbortController();
  const timer = setTimeout(() => timeout.abort(), READ_MS);
  try {
    // Cancelling a clone settles only when the original has ended too, so nothing may wait for that.
    await body?.pipeTo(new WritableStream({ write }), { signal: timeout.signal, preventCancel: true });
  } catch {
    body?.cancel().catch(() => {});
    throw new Error("the response is a stream, or too large. Return a short body, or a redirect to it");
  } finally {
    clearTimeout(timer);
  }
  return Buffer.concat(chunks);
}

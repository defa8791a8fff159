/** Reads the body of a response without taking it from the caller. */

import { now } from "../../base/clock.js";
import type { Fields } from "../providers/json.js";
import { type ResponseReader, withBody } from "./responses.js";

const ERROR_BYTES_MAX = 65_536;

interface Watcher {
  readonly progress?: { unreadSince?: number | undefined };
  onChunk?(): void;
  /** Returns the exception that ends a body with this error, once no usage can follow. */
  toException(error: Fields): Error | undefined;
}

/** Passes the body through `reader`, and calls `settle` once: when the usage is final, or the body ends in any way. */
export function observeBody(
  response: Response,
  reader: ResponseReader,
  settle: (hasBodyEnded: boolean, error: unknown) => void,
  { progress = {}, onChunk, toException }: Watcher,
): Response {
  let isOpen = true;
  const finish = ({ hasBodyEnded, error }: { hasBodyEnded: boolean; error?: unknown }): void => {
    if (isOpen) settle(hasBodyEnded, error);
    isOpen = false;
    progress.unreadSince = undefined;
  };
  if (!response.body) {
    finish({ hasBodyEnded: true });
    return response;
  }
  const source = response.body.getReader();
  source.closed.catch((error) => finish({ hasBodyEnded: false, error }));
  let exception: Error | undefined;
  const body = new ReadableStream<Uint8Array>({
    async pull(controller) {
      while (!exception) {
        progress.unreadSince = undefined;
        const { done, value } = await source.read();
        if (isOpen) progress.unreadSince = now();
        const bytes = done ? reader.end() : reader.feed(value);
        onChunk?.();
        const isOver = done || reader.hasLastEvent || reader.isUsageFinal;
        if (reader.error && isOver) exception = toException(reader.error);
        // Settle before the caller sees the last event, because it may stop reading there.
        if (done || reader.isUsageFinal || exception) finish({ hasBodyEnded: done });
        if (bytes.length) controller.enqueue(new Uint8Array(bytes));
        if (done && !exception) return controller.close();
        // The reader withholds a partial event. Keep reading then, because a pull without a chunk is not repeated.
        if (bytes.length) return;
      }
      source.cancel().catch(() => {});
      throw exception;
    },
    cancel(reason) {
      finish({ hasBodyEnded: false });
      return source.cancel(reason);
    },
  });
  return withBody(response, body);
}

/** Returns the response with its whole body in memory. Only an abort is thrown, because SDKs retry what `fetch` throws. */
export async function readAhead(response: Response, signal: AbortSignal | undefined): Promise<Response> {
  if (!response.body) return response;
  try {
    return withBody(response, new Response(await response.arrayBuffer()).body);
  } catch (error) {
    if (signal?.aborted) throw error;
    return withBody(response, new ReadableStream({ start: (body) => body.error(error) }));
  }
}

/** Returns the start of a body, which stays readable. */
export async function peekAtBody(response: Response): Promise<string> {
  const source = response.clone().body?.getReader();
  let text = "";
  while (source && text.length < ERROR_BYTES_MAX) {
    const value = (await source.read().catch(() => undefined))?.value;
    if (!value) break;
    text += Buffer.from(value).toString();
  }
  source?.cancel().catch(() => {});
  return text;
}

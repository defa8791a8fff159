/** The limits that apply to every request, and the repetition of one that the cluster has not answered. */

import { setTimeout as delay } from "node:timers/promises";
import { create, type DescMessage, type MessageInitShape, toBinary } from "@bufbuild/protobuf";
import { Indefinite, InvalidArgument, Unavailable } from "../../base/errors.js";
import type { Settings } from "./options.js";
import type { CallOptions, Session } from "./types.js";

/** The size limit of a log entry. A larger request would end the stream, and delay all other operations. */
const REQUEST_BYTES_MAX = 2 * 1024 * 1024;
/** The longest wait in a queue, and a minute. */
const CALL_MAX_MS = 86_460_000;
const RETRY_DELAY_MS = 200;
export const PENDING_MAX = 1_000;

export function timeoutOf(options: CallOptions, settings: Settings): number {
  return Math.min(Math.max(Math.ceil(options.timeoutMs ?? settings.timeoutMs), 1), CALL_MAX_MS);
}

export function encodeRequest<S extends DescMessage>(call: string, schema: S, init: MessageInitShape<S>): Uint8Array {
  let bytes: Uint8Array;
  try {
    bytes = toBinary(schema, create(schema, init));
  } catch (cause) {
    throw new InvalidArgument(`${call} has an invalid argument: ${(cause as Error).message}`, { cause });
  }
  if (bytes.length <= REQUEST_BYTES_MAX) return bytes;
  const message = `${call} has ${bytes.length} bytes, and the fixed limit is ${REQUEST_BYTES_MAX}; store large data elsewhere`;
  throw new InvalidArgument(message, { reason: "FIELD_TOO_LARGE", facts: { limit: String(REQUEST_BYTES_MAX) } });
}

export function isUnanswered(error: unknown): boolean {
  return error instanceof Indefinite || error instanceof Unavailable;
}

/** Repeats a call until the cluster answers, the session ends, or `hasTime` returns false. */
export async function persist<T>(session: Session, call: () => Promise<T>, hasTime = () => true): Promise<T> {
  for (;;) {
    try {
      return await call();
    } catch (error) {
      if (!isUnanswered(error) || session.signal.aborted || !hasTime()) throw error;
    }
    await delay(RETRY_DELAY_MS, undefined, { signal: session.signal }).catch(() => session.signal.throwIfAborted());
  }
}

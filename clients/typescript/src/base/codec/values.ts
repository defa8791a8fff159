/** Payloads, checkpoints and the results of runs: nothing, bytes, text or JSON. */

import { isUtf8 } from "node:buffer";
import { isDate, isUint8Array } from "node:util/types";
import { ResultType } from "../generated/tenure/v1/job_pb.js";
import { readJson, writeJson } from "./json.js";

/** The largest result or checkpoint that the cluster stores. */
export const VALUE_BYTES_MAX = 900_000;

/** Encodes a value as Python does, except that text which would be read back as something else is written as JSON. */
export function encodeValue(value: unknown, what = "value", replace?: (part: unknown) => unknown): Uint8Array {
  if (value === undefined || value === null) return new Uint8Array();
  if (isUint8Array(value)) return value;
  if (typeof value === "string" && decodeValue(Buffer.from(value)) === value) return Buffer.from(value);
  return Buffer.from(writeJson(value, what, { ascii: true, replace }));
}

/** Encodes a job's payload or result, in which a valid `Date` becomes text. A checkpoint must come back unchanged. */
export function encodeJobValue(value: unknown, what: "payload" | "result"): Uint8Array {
  return encodeValue(value, what, (part) => (isDate(part) && !Number.isNaN(+part) ? part.toISOString() : part));
}

/** Returns the result of a run as its handler returned it. */
export function decodeResult({ result, resultType }: { result: Uint8Array; resultType: ResultType }): unknown {
  if (resultType === ResultType.TEXT) return Buffer.from(result).toString();
  return resultType === ResultType.BYTES ? result : decodeValue(result);
}

/** Returns undefined for no bytes, the parsed value for JSON, a string for other UTF-8, and otherwise the bytes. */
export function decodeValue(bytes: Uint8Array): unknown {
  if (bytes.length === 0) return undefined;
  if (!isUtf8(bytes)) return bytes;
  const text = Buffer.from(bytes).toString();
  try {
    return readJson(text);
  } catch {
    return text;
  }
}

/** Collects a response while it passes by, and decides whether it is complete and successful. */

import { deflateSync, inflateSync } from "node:zlib";
import type { Times } from "../../loops/times.js";
import { ResponseReader, UNFINISHED } from "../responses.js";

/** Other headers can hold cookies, or describe a rate limit that is long over. */
const HEADERS = ["content-type", "request-id", "x-request-id"];

/** The result of a request's step. */
export interface Stored extends Times {
  headers: Record<string, string>;
  /** zlib and base64, because a stream repeats its envelope for every word. */
  body: string;
  /** How many bytes of a stream the caller got before it was stored. */
  live: number;
  /** The ID under which the caller may fetch it again, or "". */
  background: string;
}

export class Tape {
  readonly reader: ResponseReader;
  readonly #headers: Record<string, string>;
  readonly #chunks: Buffer[] = [];
  #passedBytes = 0;

  constructor(headers: Headers, choices = 1) {
    this.reader = new ResponseReader(choices, false);
    this.#headers = Object.fromEntries([...headers].filter(([name]) => HEADERS.includes(name)));
  }

  /** Returns whether the chunk may pass. The end of the answer is withheld, because the caller acts on it at once. */
  feed(chunk: Uint8Array): boolean {
    this.reader.feed(chunk);
    this.#chunks.push(Buffer.from(chunk));
    if (this.reader.hasOutputEnded || this.hasFailed) return false;
    this.#passedBytes += chunk.length;
    return true;
  }

  get withheld(): Buffer {
    return Buffer.concat(this.#chunks).subarray(this.#passedBytes);
  }

  /** True after the last event, even if the server keeps the connection open. */
  get isOver(): boolean {
    return this.reader.hasLastEvent || this.hasFailed;
  }

  get hasFailed(): boolean {
    return this.reader.hasError || this.reader.status === "failed" || this.reader.status === "cancelled";
  }

  get isPending(): boolean {
    return UNFINISHED.includes(this.reader.status) && !this.hasFailed;
  }

  get isSuccess(): boolean {
    return this.reader.hasOutputEnded && !this.hasFailed && !this.isPending;
  }

  pack(times: Times, background = ""): Stored {
    const body = deflateSync(Buffer.concat(this.#chunks)).toString("base64");
    return { headers: this.#headers, body, live: this.#passedBytes, background, ...times };
  }
}

export function bodyOf(stored: Stored): Buffer {
  return inflateSync(Buffer.from(stored.body, "base64"));
}

/**
 * The errors that a metered `fetch` has read in responses with status 200, and the exceptions that they cause.
 *
 * The body of such a response throws, unless the SDK does. A framework or the handler may replace that exception with one
 * that has no link to it. So any exception counts while the error *stands*: until a request that started after it has been
 * answered. For an exception that carries or quotes the error, it stands after that too.
 */

import { maskText } from "../../base/codec/secrets.js";
import { type BodyError, currentMeteredRun } from "../current.js";
import { type Fields, fields } from "./json.js";
import { causesOf } from "./rejections.js";

const QUOTE_LENGTH_MIN = 10;
const SHOWN_LENGTH_MAX = 500;

/** An error inside a response with status 200, in the form that deferrals.ts reads. */
export class ProviderError extends Error {
  override name = "ProviderError";

  constructor(
    readonly error: Fields,
    readonly url: string,
  ) {
    // The error's other fields can quote the prompt.
    const reason = maskText([error.code, error.type, error.message].filter(Boolean).join(": "));
    super(
      "the model's provider reports an error in a response with status 200, so its answer is missing or incomplete: " +
        `${JSON.stringify(reason.slice(0, SHOWN_LENGTH_MAX))}. Send the request again, or let the run retry`,
    );
  }
}

/** Returns the latest error that stands for an exception, unless one that stands for it is not temporary. */
export function findTemporaryCause(thrown: unknown): BodyError | undefined {
  const read = [...(currentMeteredRun()?.requests.bodyErrors.values() ?? [])];
  const chain = typeof thrown === "string" ? [thrown] : [...causesOf(thrown)];
  const relevant = read.filter((each) => !each.isOvertaken || chain.some((cause) => isShownBy(each, cause)));
  return relevant.every((each) => each.kind === "temporary") ? relevant.at(-1) : undefined;
}

function isShownBy({ error }: BodyError, thrown: unknown): boolean {
  const own = fields(thrown);
  const text = `${own.message} ${own.responseBody} ${JSON.stringify(thrown instanceof Error ? own.error : thrown)}`;
  const quotes = [error.message, error.code, JSON.stringify(error)].map(String);
  return quotes.some((each) => each.length >= QUOTE_LENGTH_MIN && text.includes(each));
}

/**
 * The errors that a metered `fetch` has read in responses with status 200, and the exceptions that they cause.
 *
 * An SDK often returns such a response as an answer, and the handler then fails on its missing parts. Nothing links that
 * exception to the response, so any exception counts while the error *stands*: until a request that started after it has
 * been answered. For an exception that carries or quotes the error, it stands after that too.
 */

import { type BodyError, currentMeteredRun } from "../current.js";
import { fields } from "./json.js";
import { causesOf } from "./rejections.js";

const QUOTE_LENGTH_MIN = 10;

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

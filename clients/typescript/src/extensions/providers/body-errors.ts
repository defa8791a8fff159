/**
 * The errors that a metered `fetch` has read in responses with status 200, and the exceptions that they cause.
 *
 * An SDK often returns such a response as an answer, and the handler then fails on its missing parts. Nothing links that
 * exception to the response, so it counts only if it quotes the error or is typical of a missing answer.
 */

import { type BodyError, currentMeteredRun } from "../account.js";
import { fields } from "./json.js";

const QUOTE_LENGTH_MIN = 10;
// These are matched against "NAME: MESSAGE".
const MISSING_ANSWER =
  /TypeError: .*(reading '(0|at|map|find|filter|length|\w+_tokens)'|(choices|content|output|undefined) is not iterable)|^AI_(No\w+Generated|TypeValidation|InvalidResponseData)Error/;
const UNREADABLE_TEXT = /^SyntaxError: .*JSON|^TypeError: .*(of null|reading '(content|message|text)')/;

/** Returns the latest error that explains a chain of causes, unless one that explains it is not temporary. */
export function findTemporaryCause(chain: object[]): BodyError | undefined {
  const read = [...(currentMeteredRun()?.account.requests.bodyErrors.values() ?? [])];
  const causes = read.filter((each) => chain.some((thrown) => isShownBy(each, thrown)));
  return causes.every((each) => each.kind === "temporary") ? causes.at(-1) : undefined;
}

function isShownBy({ error, hasOutput, isOvertaken }: BodyError, thrown: object): boolean {
  const own = fields(thrown);
  const text = `${own.name}: ${own.message} ${JSON.stringify(thrown instanceof Error ? own.error : thrown)}`;
  const quotes = [error.message, error.code, error.type, JSON.stringify(error)].map(String);
  if (quotes.some((each) => each.length >= QUOTE_LENGTH_MIN && text.includes(each))) return true;
  return !isOvertaken && (MISSING_ANSWER.test(text) || (hasOutput && UNREADABLE_TEXT.test(text)));
}

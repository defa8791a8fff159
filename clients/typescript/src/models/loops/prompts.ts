/** Compares the system prompts of loops. The part that is built inside the run is input, and the rest is code. */

import { digest } from "../../base/codec/keys.js";

const DAY_S = 86_400;
/** A loop's key omits exactly these times, so the patterns must never change. Release 0.4.0 omitted any 13 digits. */
const TIMES_IN_KEYS = /\b\d{4}-\d\d-\d\dT?|\d{1,2}:\d\d(:\d\d(\.\d+)?)?|\b(1[7-9]|2[01])\d{11}\b/g;
const TIMES_IN_OLDER_KEYS = /\b\d{4}-\d\d-\d\dT?|\d{1,2}:\d\d(:\d\d(\.\d+)?)?|\b\d{13}\b/g;
const MONTH =
  "(?:January|February|March|April|May|June|July|August|September|October|November|December" +
  String.raw`|(?:Jan|Feb|Mar|Apr|Jun|Jul|Aug|Sept?|Oct|Nov|Dec)\.?)`;
const DAY = String.raw`\d{1,2}(?:st|nd|rd|th)?`;
const WEEKDAY = "(?:(?:Mon|Tues|Wednes|Thurs|Fri|Satur|Sun)day|Mon|Tue|Wed|Thu|Fri|Sat|Sun)";
export const DATES = new RegExp(
  String.raw`\b(?:${WEEKDAY},? )?(?:\d{4}[-/]\d\d[-/]\d\dT?|\d{1,2}[./]\d{1,2}[./]\d{4}\b` +
    String.raw`|(?:${MONTH} {1,2}${DAY}|${DAY} ${MONTH})\b(?:,? \d{4}\b)?)(?:,? \(?${WEEKDAY}\b)?`,
  "g",
);
export const CLOCKS = /\d{1,2}:\d\d(?::\d\d(?:\.\d+)?)?(?:\s?[AaPp][Mm]\b)?/g;
const TIMESTAMPS = /\b(\d{10})(?:\d{3}|\.\d+)?\b/g;

export interface Prompt {
  readonly text: string;
  /** The text without the constant prompt of an agent that was built outside the run. */
  readonly built: string;
}

/** The digests of a prompt's parts. The first two omit all times. An empty part has an empty digest. */
export interface PromptDigests {
  readonly whole: string;
  readonly built: string;
  readonly dates: string;
}

export const NO_PROMPT: Prompt = { text: "", built: "" };

export const digestForKey = ({ text }: Prompt): string => digest(text.replace(TIMES_IN_KEYS, ""));
export const digestForOlderKey = ({ text }: Prompt): string => digest(text.replace(TIMES_IN_OLDER_KEYS, ""));

export function digestParts({ text, built }: Prompt): PromptDigests {
  return {
    whole: digestUnlessEmpty(withoutTimes(text)),
    built: digestUnlessEmpty(withoutTimes(built)),
    dates: digestUnlessEmpty(text.match(DATES)?.join(" ")),
  };
}

function digestUnlessEmpty(part: string | undefined): string {
  return part ? digest(part) : "";
}

/** Returns the times of day and the Unix times that `digestParts` omits. */
export function listClocks(prompt: string): string[] {
  const text = prompt.replace(DATES, "");
  const numbers = text.replace(CLOCKS, "").match(TIMESTAMPS) ?? [];
  return [...(text.match(CLOCKS) ?? []), ...numbers.filter((each) => !omitIfNow(each))];
}

/** Drops a Unix time within a day of now. Any other number of that length may be an account or a phone number. */
function omitIfNow(number: string): string {
  return Math.abs(Number(number.slice(0, 10)) - Date.now() / 1000) < DAY_S ? "" : number;
}

function withoutTimes(text: string): string {
  return text.replace(DATES, "").replace(CLOCKS, "").replace(TIMESTAMPS, omitIfNow);
}

/** Reads the delay before the next request from a provider's error. */

const DAY_MS = 86_400_000;
/** A reset time tells when a limit is completely refilled, which can be hours after it allows the next request. */
const GUESS_MAX_MS = 60_000;
const PART = /(\d+(?:\.\d+)?)(ms|[dhms])/gy;
const UNITS_MS: Record<string, number> = { d: DAY_MS, h: 3_600_000, m: 60_000, s: 1_000, ms: 1 };
const DELAY_IN_TEXT = /(?:retryDelay[\\"':\s]+|(?:try again|retry) in )((?:\d+(?:\.\d+)?(?:ms|[hms]))+)\b/i;
const LIMIT_IN_TEXT = /((?:input |output )?tokens|requests) per |"type":"(tokens|requests)"/i;

/** A delay is `guessed` if the provider has not asked for it. */
interface Delay {
  ms: number;
  guessed: boolean;
}

/** Returns the delay that the provider asks for in a header or in its message, or else a guess for a 429. */
export function readDelay(status: number | undefined, headers: Map<string, string>, text: string): Delay | undefined {
  // Dates are compared with the server's own clock, because this one may differ.
  const now = Date.parse(headers.get("date") ?? "") || Date.now();
  const asked =
    toDelay(headers.get("retry-after-ms"), now, UNITS_MS.ms) ??
    toDelay(headers.get("retry-after"), now) ??
    toDelay(DELAY_IN_TEXT.exec(text)?.[1], now);
  if (asked !== undefined) return { ms: Math.min(asked, DAY_MS), guessed: false };
  return status === 429 ? guessFromResets(headers, text, now) : undefined;
}

/** Guesses the delay from the reset times of the rate limits that the request has hit. */
function guessFromResets(headers: Map<string, string>, text: string, now: number): Delay | undefined {
  const delays = listHitResets(headers, text).flatMap((name) => toDelay(headers.get(name), now) ?? []);
  return delays.length ? { ms: Math.min(Math.max(...delays), GUESS_MAX_MS), guessed: true } : undefined;
}

/** Returns the names of the reset headers of the rate limits that the request has hit. */
function listHitResets(headers: Map<string, string>, text: string): string[] {
  const resets = [...headers.keys()].filter((name) => name.includes("ratelimit") && name.includes("reset"));
  const remaining = resets.map((name) => headers.get(name.replace("reset", "remaining")));
  const exhausted = resets.filter((_, index) => remaining[index] === "0");
  if (exhausted.length) return exhausted;
  // A lack of tokens rarely leaves exactly 0, but the error names the limit.
  const namedLimit = LIMIT_IN_TEXT.exec(text)?.slice(1).join("").toLowerCase().replace(" ", "-");
  if (namedLimit) return resets.filter((name) => name.includes(namedLimit));
  const isSoleLimitWithoutCount = resets.length === 1 && remaining[0] === undefined;
  return isSoleLimitWithoutCount ? resets : [];
}

/** Parses "30", "0.5", "6m0s", a date, or a timestamp in seconds or milliseconds since 1970. */
function toDelay(text: string | undefined, now: number, unitMs = 1_000): number | undefined {
  if (!text) return undefined;
  const number = Number(text);
  if (number < 0 || number === Infinity) return undefined; // some providers send -1 for "unknown"
  // A larger number is a timestamp: 1e9 seconds, like 1e12 milliseconds, is in the year 2001.
  if (number <= 1e9) return number * unitMs;
  const isDuration = text.replace(PART, "") === "";
  if (isDuration) return parseDurationMs(text);
  const timestampMs = number > 1e12 ? number : number * 1_000;
  const moment = Number.isNaN(number) ? Date.parse(text) : timestampMs;
  return moment ? Math.max(moment - now, 0) : undefined;
}

function parseDurationMs(text: string): number {
  let ms = 0;
  for (const [, count, unit = ""] of text.matchAll(PART)) ms += Number(count) * (UNITS_MS[unit] ?? 0);
  return ms;
}

/**
 * Decides whether waiting helps after a provider's error, without importing the provider's SDK.
 *
 * Throttling and overload are deferrals. A billing error, a request that can never fit, and a response with
 * `x-should-retry: false` are failures, whatever their status. All causes of an error count.
 * A model's outage is a deferral too. The request may have caused the error, so that wait is bounded.
 */

import { checkOptions, wrongValue } from "../../base/arguments.js";
import { DELAY_MAX_MS } from "../../base/durations.js";
import { NotDone, TenureError } from "../../base/errors.js";
import { NotNow, Permanent, Retry } from "../../base/outcomes.js";
import type { Costs, Deferral, ProviderErrors } from "../../jobs/extensions.js";
import { type BodyError, currentMeteredRun } from "../current.js";
import { findTemporaryCause } from "./body-errors.js";
import { fields, parse } from "./json.js";
import { causesOf, rejectionIn } from "./rejections.js";
import { readDelay } from "./retry-after.js";

/** Marks an error response for which a metered `fetch` has already held its own limit. */
export const LIMIT_HEADER = "x-tenure-limit";
/** Marks the response to a request that was withheld, before or after a failure in the same run. */
export const BACKOFF_HEADER = "x-tenure-backoff";
export const WITHHELD = "tenure_request_withheld";
export const RETRY_WITHHELD = "tenure_retry_withheld";
/** The deferrals that wait for a model that has failed. */
const outageDeferrals = new WeakSet<NotNow>();
const WITHHELD_REASON = "the model has not answered recent requests, so this one waits";
/** The codes of a 500 inside a stream. */
const SERVER_CODE = /^(500|servererror|apierror|internalserver(error|exception))$/;
/** The codes of a timeout, of a gateway's error and of an answer that was cut off. Unlike a 500, these may be billed. */
const UNANSWERED_CODE = /^(408|499|5(?!01|05)\d\d|timeout(error)?|insufficientsystemresource)$/;
/** The codes with which a provider blames the request, inside a response with status 200. */
const REJECTION_CODE = /^(4(?!08|29|99)\d\d$|invalid|authentication|permission|notfound|content(filter|policy))/;
const UNANSWERED = /Timeout|Abort|APIConnectionError|^(fetch failed|terminated)$|^(ECONN|UND_ERR_)/;
const MODEL_PATH = /\/(completions|embeddings|v1\/responses|v1\/messages|converse(-stream)?)$|[gG]enerateContent$/;
const TEXT_MAX = 16_384;
/** How many levels of a body, or of nested `AggregateError`s, are read. */
const DEPTH_MAX = 4;
// Codes are compared in lowercase and without separators.
const PERMANENT_CODE =
  /insufficient(quota|credits|balance|funds)|billing|spend(ing)?limit|(budget|usagelimit|contextlength)exceeded|creditbalance|request(toolarge|overdeploymenttpm)/;
// Many messages of ordinary rate limits mention billing, so these phrases are specific.
const PERMANENT_MESSAGE =
  /request too large|used all available credits|credits are depleted|credit balance is too low|(reached|exceeded) its (monthly )?spend(ing)? (limit|cap)|budget has been exceeded|quota exceeded for metric: \S+ limit: 0\b/i;
const OVERLOAD_CODE =
  /^(429|503|529|ratelimit(error|exceeded)|resourceexhausted|overloadederror|serverisoverloaded|slowdown|capacityexceeded|(throttling|toomanyrequests|modelnotready|serviceunavailable)(error|exception)?)$/;
/** The hosts of model providers, and the words that name them in a limit. */
const PROVIDERS: [RegExp, string[]][] = [
  [/\.azure\.com$/, ["azure", "openai", "gpt"]],
  [/\.openai\.com$|^OpenAIError$/, ["openai", "gpt"]],
  [/\.anthropic\.com$|^AnthropicError$/, ["anthropic", "claude"]],
  [/(generativelanguage|aiplatform)\.googleapis\.com$/, ["google", "gemini", "vertex"]],
  [/^bedrock.*\.amazonaws\.com$/, ["bedrock"]],
  [/\.x\.ai$/, ["xai", "grok"]],
  [/\.groq\.com$/, ["groq"]],
];

/** Returns the deferral that an error means, or undefined if it is no provider's error or waiting does not help. */
export function deferralOf(error: unknown): Deferral | undefined {
  try {
    return classify(error instanceof NotNow ? error.cause : error, DEPTH_MAX);
  } catch {
    return undefined; // a malformed error must not replace the original one
  }
}

export function patient<A extends unknown[], R>(
  handler: (...args: A) => R,
  options: { limit?: string | null } = {},
): (...args: A) => Promise<Awaited<R>> {
  if (typeof handler !== "function") throw wrongValue("the argument of patient", "a function", handler);
  checkOptions(options, "patient", { limit: "any" });
  const { limit } = new NotNow(options); // The constructor validates `limit`.
  return async (...args): Promise<Awaited<R>> => {
    try {
      return await handler(...args);
    } catch (cause) {
      if (cause instanceof NotNow) throw cause;
      throw defer(cause, limit) ?? cause;
    }
  };
}

/** Returns the `NotNow` for a handler's error, or undefined if that should count as a failure. */
function defer(cause: unknown, limit: string | null | undefined): NotNow | undefined {
  const known = deferralOf(cause);
  if (!known) {
    const read = findBodyError(cause);
    const inferred = read && deferralOf(read) ? defer(read, limit) : deferForOutage(cause, undefined);
    // The error may be the handler's own bug, so the wait is bounded even for throttling.
    return inferred && asOutage(inferred);
  }
  const limitToHold = known.hasHeldLimit ? null : limit; // A metered `fetch` may have held its own limit already.
  // A provider's overlong delay ends after a day, so that the occurrence is not missed.
  const after = (known.afterMs ?? 0) > DELAY_MAX_MS ? "1d" : known.afterMs;
  const deferral = new NotNow({ after, reason: known.reason, cause, limit: limitToHold });
  const isThrottling = !known.isModelFailure;
  return isThrottling ? deferral : deferForOutage(cause, deferral);
}

/** Returns the temporary error inside a 200 that counts as the cause of a handler's error, if there is one. */
function findBodyError(error: unknown): BodyError | undefined {
  try {
    const read = findTemporaryCause(error);
    return read && !hasOwnMeaning(error) ? read : undefined;
  } catch {
    return undefined; // a malformed error must not replace the original one
  }
}

/** Returns whether an error comes from one of Tenure's own, or from a rejection. */
function hasOwnMeaning(error: unknown): boolean {
  return [...causesOf(error)].some((each) => {
    if (isOfTenure(each) || each instanceof NotDone) return true;
    if (each instanceof AggregateError) return each.errors.some(hasOwnMeaning);
    const { status, isPermanent } = readError(each);
    return isPermanent || (status !== undefined && status < 500);
  });
}

export function judgeBodyError(error: object): BodyError["kind"] {
  const { codes, isPermanent, isOverload, blamesRequest } = readError({ error });
  if (isPermanent || (blamesRequest && !isOverload)) return "rejection";
  const isOutage = codes.some((code) => SERVER_CODE.test(code) || UNANSWERED_CODE.test(code));
  return isOverload || isOutage ? "temporary" : "unknown";
}

/** Returns a deferral if a model is down, unless the run's own request is at fault. `deferral` is that of a 500. */
function deferForOutage(cause: unknown, deferral: NotNow | undefined): NotNow | undefined {
  const { account, requests } = currentMeteredRun() ?? {};
  // One flag for each metered request whose last try has failed: whether it is at fault (outages.ts).
  const failed = [...(requests?.failed.values() ?? [])];
  const isRequestAtFault = failed.includes(true);
  if (isRequestAtFault) return undefined;
  // A failed GET counts only in an attempt without any cost, which every deferred try could repeat.
  const isFree = !account?.hasSpentOrReserved && !requests?.hasUnmeteredPost;
  const hasFailedFreeRead = isFree && [...(requests?.reads.values() ?? [])].some((hasFailed) => hasFailed());
  const isMetered = failed.length > 0 || hasFailedFreeRead || findBodyError(cause) !== undefined;
  // If each try may be billed, only the backoff of a metered `fetch` makes it safe to keep trying.
  if (!isMetered && account?.hasPaidForFailure) return undefined;
  if (deferral) return asOutage(deferral);

  // With several errors, waiting helps only if it helps for each.
  const errors: unknown[] = cause instanceof AggregateError ? cause.errors : [cause];
  const reasons = errors.map((each) => deferralOf(each)?.reason ?? describeUnanswered(each, isMetered));
  if (!reasons.length || !reasons.every(Boolean)) return undefined;
  return asOutage(new NotNow({ reason: reasons[0], cause }));
}

/** Describes a withheld request, a timeout, a failed connection or a gateway's error. */
function describeUnanswered(error: unknown, isMetered: boolean): string | undefined {
  const chain = readChain(error);
  if (chain.some((each) => each.headers.has(BACKOFF_HEADER))) return WITHHELD_REASON;
  const read = findBodyError(error);
  if (read) return `${new URL(read.url).hostname} reports an error: ${JSON.stringify(read.error).slice(0, 300)}`;
  // The innermost cause that says how the request has ended.
  const last = chain.findLast((each) => each.status || each.isUnanswered);
  if (!isMetered) return undefined; // The error may not come from a model at all.
  if (!last?.isUnanswered || chain.some((each) => each.isPermanent)) return undefined;
  return `the provider has not answered: ${last.status ? `HTTP ${last.status}` : last.text.slice(0, 300)}`;
}

/** Returns a deferral if the backoff has kept the run from trying the model at all. This needs no `patient`. */
function deferWithheld(error: unknown, account?: Costs): NotNow | undefined {
  const isWithheld = readChain(error, account).some((each) => each.headers.get(BACKOFF_HEADER) === WITHHELD);
  return isWithheld ? asOutage(new NotNow({ reason: WITHHELD_REASON })) : undefined;
}

/** Returns whether a model's response is the provider's own 500, which is not billed. Only gateways send HTML. */
export function isOwnError(status: number | undefined, headers: Headers | Map<string, string>): boolean {
  return status === 500 && !/html/i.test(headers.get("content-type") ?? "");
}

function asOutage(deferral: NotNow): NotNow {
  outageDeferrals.add(deferral);
  return deferral;
}

function isOfTenure(error: unknown): boolean {
  return [TenureError, Retry, NotNow, Permanent].some((kind) => error instanceof kind);
}

/** Reads an error and its causes, unless Tenure or the handler has decided the outcome. */
function readChain(error: unknown, account?: Costs) {
  try {
    const causes = [...causesOf(error, account)];
    return causes.some(isOfTenure) ? [] : causes.map(readError);
  } catch {
    return []; // a malformed error must not replace the original one
  }
}

/** Returns a deferral if an error or a cause shows an overload or a model's failure, and none is permanent. */
function classify(error: unknown, depth: number): Deferral | undefined {
  const chain = [];
  for (const each of causesOf(error)) {
    if (isOfTenure(each)) break;
    if (each instanceof AggregateError) return classifyAll(each.errors, depth);
    chain.push(readError(each));
  }
  const deciding = chain.find((each) => each.isOverload) ?? chain.find((each) => each.isModelFailure);
  if (!deciding || chain.some((each) => each.isPermanent)) return undefined;
  const delay = chooseDelay(chain);
  // Name only the host, because the full URL could contain an API key.
  const host = chain.findLast((each) => each.url)?.url?.hostname ?? "";
  const answer = deciding.status ? `answers ${deciding.status}` : "reports an error";
  const servesModels = chain.some((each) => each.servesModels);
  return {
    afterMs: Math.ceil(delay?.ms ?? 0),
    isDelayGuessed: delay?.guessed ?? false,
    reason: `${host || "the provider"} ${answer}: ${deciding.text.slice(0, 300)}`,
    hasHeldLimit: chain.some((each) => each.headers.has(LIMIT_HEADER)),
    isModelFailure: !deciding.isOverload,
    findLimit: (limits) => findLimit(limits, host, deciding.sdk, servesModels),
  };
}

/** Prefers a delay that the provider has asked for, and then the delay of the innermost cause. */
function chooseDelay(chain: ReturnType<typeof readError>[]) {
  // An error inside a stream has no status. The stream's headers were sent earlier, and say nothing about the error.
  const delays = chain.flatMap(
    ({ status, headers, text }) => readDelay(status, status ? headers : new Map(), text) ?? [],
  );
  return delays.findLast((each) => !each.guessed) ?? delays.at(-1);
}

/** Returns the longest deferral, if each of the errors means one. */
function classifyAll(errors: unknown[], depth: number): Deferral | undefined {
  if (!depth) return undefined;
  const all = errors.map((each) => classify(each, depth - 1));
  if (all.includes(undefined)) return undefined;
  const [longest] = all.sort((a, b) => (b?.afterMs ?? 0) - (a?.afterMs ?? 0));
  return longest;
}

/** Reads an error of the OpenAI, Anthropic or AI SDK, one that has a `response`, or a response itself. */
function readResponseIn(error: object) {
  // Each library has its own names for the status, the headers, the body and the URL.
  const own = fields(error);
  const response = fields(fields(error).response);
  const status = [own.status, own.statusCode, response.status, response.statusCode].find(
    (each): each is number => typeof each === "number" && each >= 400 && each < 600,
  );
  const headers = readHeaders(own.headers ?? own.responseHeaders ?? response.headers);
  const raw = own.responseBody ?? own.error ?? response.data ?? (error instanceof Error ? undefined : error);
  const body = typeof raw === "string" ? (parse(raw) ?? raw) : raw;
  const shown = typeof body === "string" ? body : JSON.stringify(fields(body).error ?? body);
  const text = (shown ?? String(own.message)).slice(0, TEXT_MAX);
  const codes = codesIn(body, DEPTH_MAX);
  if (status) codes.push(...codesIn({ code: own.code, type: own.type }, 1));
  const address = String(own.url ?? fields(own.request).url ?? response.url);
  const url = URL.canParse(address) ? new URL(address) : undefined;
  return { status, headers, text, codes, url };
}

/** Returns the response in one error, and the kinds of failure that it shows. */
function readError(error: object) {
  const { status, headers, text, codes, url } = readResponseIn(error);
  const sdk = findSdkClass(error);

  // OpenRouter's limit on requests in flight is a 402 that names a delay.
  const isInFlightLimit = status === 402 && headers.has("retry-after");
  const isOverload = isInFlightLimit || [String(status), ...codes].some((code) => OVERLOAD_CODE.test(code));
  const forbidden = (status === 402 && !isInFlightLimit) || status === 413 || headers.get("x-should-retry") === "false";
  const isPermanent = forbidden || codes.some((code) => PERMANENT_CODE.test(code)) || PERMANENT_MESSAGE.test(text);

  const servesModels = sdk !== "" || MODEL_PATH.test(url?.pathname ?? "");
  const isOfModel = servesModels || fields(error).name === "AI_APICallError";
  const blamesRequest = codes.some((code) => REJECTION_CODE.test(code));
  const isServerError = status
    ? isOwnError(status, headers)
    : !blamesRequest && codes.some((code) => SERVER_CODE.test(code));
  const isModelFailure = isOfModel && isServerError;

  const isUnanswered = showsNoAnswer(error, status);
  return {
    status,
    headers,
    text,
    url,
    sdk,
    codes,
    blamesRequest,
    isOverload,
    isPermanent,
    servesModels,
    isModelFailure,
    isUnanswered,
  };
}

/** Returns whether an error is a timeout, an abort, a failed connection or a server's error. */
function showsNoAnswer(error: object, status: number | undefined): boolean {
  const own = fields(error);
  const signs = [own.name, error.constructor?.name, own.code];
  if (own.name === "TypeError") signs.push(own.message); // Only the message tells a failed `fetch` from a bug.
  if (status) return status >= 500 || status === 408 || status === 499;
  return signs.some((each) => UNANSWERED.test(String(each)));
}

function readHeaders(headers: unknown): Map<string, string> {
  const given = fields(headers);
  const pairs: [string, unknown][] = typeof given.entries === "function" ? [...given.entries()] : Object.entries(given);
  return new Map(pairs.map(([name, value]) => [name.toLowerCase(), String(value).trim()]));
}

/** Returns the name of the SDK's base class that an error extends, or "". */
function findSdkClass(error: object): string {
  for (let kind = Object.getPrototypeOf(error); kind; kind = Object.getPrototypeOf(kind)) {
    if (["OpenAIError", "AnthropicError"].includes(kind.constructor.name)) return kind.constructor.name;
  }
  return "";
}

/** Collects the error codes in a nested body, in lowercase and without separators. */
function codesIn(body: unknown, depth: number): string[] {
  if (!depth || typeof body !== "object") return [];
  if (Array.isArray(body)) return body.flatMap((each) => codesIn(each, depth - 1));
  const { type, code, status, error_code, error, details, response } = fields(body);
  const own = [type, code, status, error_code].filter((each) => typeof each === "string" || typeof each === "number");
  const nested = [error, details, response].flatMap((each) => codesIn(each, depth - 1));
  return [...own.map((each) => `${each}`.replace(/[\W_]/g, "").toLowerCase()), ...nested];
}

/** Returns the job's limit that is named after the provider of an error. With several candidates, it returns none. */
function findLimit(limits: readonly string[], host: string, sdk: string, servesModels: boolean): string | undefined {
  const knownNames = namesOfProvider(host);
  const names = knownNames ?? guessProviderNames(host, sdk, servesModels);
  let candidates = limits.filter((limit) => mentions(limit, names));
  const isModelProvider = servesModels || knownNames !== undefined;
  if (!candidates.length && isModelProvider) candidates = limits.filter(isForAnyModel);
  return candidates.length === 1 ? candidates[0] : undefined;
}

function namesOfProvider(hostOrSdk: string): string[] | undefined {
  return PROVIDERS.find(([pattern]) => pattern.test(hostOrSdk))?.[1];
}

/** Returns the words that may name an unknown host, such as "example" for api.example.com. */
function guessProviderNames(host: string, sdk: string, servesModels: boolean): string[] {
  const domain = host.split(".").slice(-2, -1);
  const selfHosted = servesModels ? ["vllm", "ollama", "litellm", "gpu"] : [];
  return [...domain, ...(namesOfProvider(sdk) ?? []), ...selfHosted];
}

/** Returns whether a limit has a name such as "llm", which is about models and names no provider. */
function isForAnyModel(limit: string): boolean {
  const providerNames = PROVIDERS.flatMap(([, names]) => names);
  return mentions(limit, ["model", "models", "llm", "llms", "inference"]) && !mentions(limit, providerNames);
}

function mentions(limit: string, words: string[]): boolean {
  const own = limit.toLowerCase().match(/[a-z]+/g) ?? [];
  return own.some((word) => words.includes(word));
}

export const providerErrors: ProviderErrors = {
  findOwnError: (error, costs) => rejectionIn(error, costs) ?? deferWithheld(error, costs),
  deferralOf,
  isOutage: (error) => outageDeferrals.has(error),
};

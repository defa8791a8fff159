/** A `fetch` that reserves the highest cost of each model request, and charges its real cost to the current run. */

import { isErrored } from "node:stream";
import { checkTokens } from "../../base/amounts.js";
import { checkChoice, checkOptions, wrongValue } from "../../base/arguments.js";
import { type Duration, toMs } from "../../base/durations.js";
import { InvalidArgument } from "../../base/errors.js";
import { resource } from "../../base/inputs/marks.js";
import { holdLimit } from "../../jobs/limits.js";
import { currentMeteredRun, type MeteredRun } from "../current.js";
import { ProviderError } from "../providers/body-errors.js";
import { deferralOf, LIMIT_HEADER } from "../providers/deferrals.js";
import { failWithoutRetry, lastFailures } from "../providers/rejections.js";
import { countFinished } from "./background.js";
import { Try } from "./backoff.js";
import { observeBody, peekAtBody, readAhead } from "./bodies.js";
import { Meter } from "./meter.js";
import { ModelCall, type Target } from "./model-call.js";
import { checkModels, completePrice, type Price, type Pricing } from "./prices.js";
import { withRecording } from "./recording/fetch.js";
import { kindOf, readRequest, storedResponseId } from "./requests.js";
import { ResponseReader, withBody } from "./responses.js";
import { SdkTimeout } from "./sdk-timeouts.js";
import { watchWebSockets } from "./websockets.js";

const ENDPOINTS_MAX = 100;
const LONG_QUEUE_MS = 30_000;
const CUT_OFF =
  "a model request was aborted after a long wait for a limit or a budget, and may be paid for again. If a timeout " +
  "has caused that, raise it to cover the wait. With OpenAI's SDK, pass it with each request instead of to the client";
const FETCHED_OUTSIDE = "a background response was fetched outside a run, so its cost counts toward no budget";
const FETCHED_UNKNOWN =
  "a fetched response is unknown to this process, so its cost counts now. If another process has counted it, it counts " +
  "twice. To prevent that, fetch it inside a step";

export interface MeteredFetchOptions {
  /**
   * Makes each model request a step, whose response later attempts get at no cost. An agent's tools then run again, so
   * those that act need `effect`.
   */
  record?: boolean;
  /** A shared limit that each model request waits for, as in `agent.limit`. A 429 with a delay holds it everywhere. */
  limit?: string;
  /** The price of all models that this function calls. By default, @pydantic/genai-prices has the prices. */
  price?: Price;
  /** Maps the name of a deployment or a router to the model whose price applies: `{ "prod-chat": "gpt-4o" }`. */
  models?: Readonly<Record<string, string>>;
  /** The provider whose listed prices apply, such as "azure". By default the URL and the model decide. */
  provider?: string;
  /** The output to reserve for a request that states no maximum. Defaults to 8,192. */
  assumedOutputTokens?: number;
  /** The input to reserve for each file, and for context that the provider stores or fetches. Defaults to 100,000. */
  assumedInputTokens?: number;
  /** The time that a request waits for a budget that only other reservations fill, as in `run.reserve`. */
  wait?: Duration;
  /** A model request outside a run throws `InvalidArgument`. With "allow", it is sent uncounted. */
  outsideRun?: "throw" | "allow";
  /** The function that sends the requests. Defaults to the global `fetch`. */
  fetch?: typeof fetch;
}

export function meteredFetch(options: MeteredFetchOptions = {}): typeof fetch {
  const sender = new MeteredSender(toSettings(options));
  watchWebSockets();
  const metered: typeof fetch = (input, init) => sender.fetch(input, init);
  return resource(options.record ? withRecording(metered) : metered);
}

/** Checks the options, and fills in their defaults. */
function toSettings(options: MeteredFetchOptions) {
  checkOptions(options, "meteredFetch", {
    record: "boolean",
    limit: "string",
    price: "object",
    models: "any",
    provider: "string",
    assumedOutputTokens: "number",
    assumedInputTokens: "number",
    wait: "any",
    outsideRun: "string",
    fetch: "function",
  });
  const { limit, outsideRun = "throw", fetch: send = globalThis.fetch } = options;
  checkChoice(outsideRun, "outsideRun", ["throw", "allow"]);
  if (limit === "") throw wrongValue("limit", "the name of a shared limit", limit);
  const price = options.price && completePrice(options.price);
  const models = options.models === undefined ? undefined : checkModels(options.models, options.provider);
  const waitMs = options.wait == null ? undefined : toMs(options.wait, "wait");
  const assumed = {
    input: checkTokens(options.assumedInputTokens ?? 100_000, "assumedInputTokens"),
    output: checkTokens(options.assumedOutputTokens ?? 8_192, "assumedOutputTokens"),
  };
  return { limit, outsideRun, send, provider: options.provider, price, models, waitMs, assumed };
}

type Input = Parameters<typeof fetch>[0];
type Send = () => Promise<Response>;

/** The arguments of one call of `fetch`. `original` is `input` if that is a `Request`. */
interface Arguments {
  readonly input: Input;
  readonly init: RequestInit | undefined;
  readonly original: Request | undefined;
}

class MeteredSender {
  readonly #meter = new Meter();
  /** The endpoints that reject `stream_options`, which is added to a stream's request to get its usage. */
  readonly #withoutUsageOption = new Set<string>();

  constructor(private readonly settings: ReturnType<typeof toSettings>) {}

  /** Like the global `fetch`, this reports every error as a rejection. */
  fetch(input: Input, init: RequestInit | undefined): Promise<Response> {
    try {
      const original = typeof input === "object" && "url" in input ? input : undefined;
      return Promise.resolve(this.#route({ input, init, original }));
    } catch (error) {
      return Promise.reject(error);
    }
  }

  /** Decides whether a request is passed on, rejected or metered. */
  #route(args: Arguments): Response | Promise<Response> {
    const { input, init, original } = args;
    const { send: sendRequest, outsideRun } = this.settings;
    const url = new URL(original?.url ?? String(input));
    const target = this.#targetOf(url);
    const method = init?.method ?? original?.method ?? "GET";
    const run = currentMeteredRun();
    const sendAsIs = () => sendRequest(input, init);
    const send = run && method.toUpperCase() === "GET" ? () => read(run, url.href, sendAsIs) : sendAsIs;

    const storedId = storedResponseId(method, target.path);
    if (storedId) return this.#fetchStored(run, send, target, storedId);

    const kind = kindOf(method, target.path);
    if (kind === "unknown") this.#noteUnmetered(run, target.path);
    if (kind === "free" || kind === "unknown") return send();
    if (!run && outsideRun === "allow") return send();

    const headers = new Headers(init?.headers ?? original?.headers);
    if (!run) return rejectOutsideRun(target.path, headers);
    if (kind === "foreign") return rejectForeignFormat(run, target.path, headers);
    return this.#callModel(run, args, target, headers);
  }

  #targetOf(url: URL): Target {
    const { provider, price, models } = this.settings;
    const path = url.pathname.replace(/\/+$/, "");
    const endpoint = url.origin + path;
    return { host: url.host, path, endpoint, pricing: { seller: provider ?? endpoint, price, models } };
  }

  #noteUnmetered(run: MeteredRun | undefined, path: string): void {
    // An effect keeps the next attempt from sending the request again.
    if (run && !run.context.durable?.isInsideEffect) run.requests.hasUnmeteredPost = true;
    if (run?.claim?.openBlocks.length) return; // A reservation counts the request.
    // Without its IDs, each endpoint gives only one warning.
    const shown = path.replace(/\/[^/]*\d[^/]{7,}/g, "/ID");
    this.#meter.warnOnce(run, `POST ${shown} is not metered. If it costs money, record that with run.spend({ usd })`);
  }

  /** Fetches a response that an earlier request has started, and counts it if it has finished in the background. */
  async #fetchStored(run: MeteredRun | undefined, send: Send, target: Target, id: string): Promise<Response> {
    const response = await send();
    if (!response.ok) return response;
    const choices = 1;
    const hidesUsage = false;
    const reader = new ResponseReader(choices, hidesUsage);
    const charge = (wasStartedHere: boolean) => this.#chargeStored(run, reader, target.pricing, wasStartedHere);
    return observeBody(response, reader, () => countFinished(`${target.host} ${id}`, reader, charge), {
      // The caller of a poll asks how the response stands, so it gets a failure as the answer.
      toException: (error) => (reader.isStream ? new ProviderError(error, target.endpoint) : undefined),
    });
  }

  /** Charges a background response without a reservation to the fetching run. Returns false without a live run. */
  #chargeStored(
    run: MeteredRun | undefined,
    reader: ResponseReader,
    pricing: Pricing,
    wasStartedHere: boolean,
  ): boolean {
    if (!run || run.account.finished.aborted) {
      if (this.settings.outsideRun === "throw") this.#meter.warnOnce(run, FETCHED_OUTSIDE);
      return false;
    }
    if (!wasStartedHere) this.#meter.warnOnce(run, FETCHED_UNKNOWN);
    const { known, atLeast } = this.#meter.measure(run, reader, pricing);
    run.account.release(undefined, known, atLeast);
    return true;
  }

  /** Reserves a model request's highest cost, sends it unless its model is backing off, and settles the cost. */
  async #callModel(run: MeteredRun, args: Arguments, target: Target, headers: Headers): Promise<Response> {
    const { input, init, original } = args;
    const { send, assumed, models, waitMs, limit } = this.settings;
    const given = init?.body ?? original?.body;
    const content = typeof given === "string" ? given : Buffer.from(await new Response(given).arrayBuffer());
    const request = readRequest(target.path, content.toString(), assumed, this.#meter.sizes, models);

    const timeout = new SdkTimeout(run.context, init?.signal ?? original?.signal, headers, request.isStream);
    const { signal } = timeout;
    const call = new ModelCall(run, this.#meter, target, request, signal);
    try {
      await call.reserve(waitMs, limit);
      lastFailures.delete(run.account);
    } catch (error) {
      timeout.end();
      call.endUnreserved(error);
      return failWithoutRetry(error, headers);
    }

    const thisTry = new Try(run, target.endpoint, request.model, content);
    if (!(await thisTry.isAdmitted())) {
      timeout.end();
      return call.endWithheld(thisTry);
    }

    const bodyWithUsage = this.#mayAddUsageOption(target.endpoint, headers) ? request.bodyWithUsage : undefined;
    if (bodyWithUsage) headers.delete("content-length");
    call.noteSent();
    timeout.noteSent();
    let response: Response;
    try {
      const outgoing = { ...init, signal, headers: [...headers], body: bodyWithUsage ?? content };
      response = await call.send(() => send(input, outgoing));
      if (timeout.mustCoverBody) response = await readAhead(response, signal);
    } catch (error) {
      call.endWithoutResponse(thisTry, error);
      if (signal?.aborted && run.context.valid && timeout.queuedMs > LONG_QUEUE_MS) this.#meter.warnOnce(run, CUT_OFF);
      throw error;
    } finally {
      timeout.end();
    }
    if (response.ok) return call.endAfterBody(thisTry, response, { hidesUsage: bodyWithUsage !== undefined });

    call.endWithErrorStatus(thisTry, response);
    const text = await peekAtBody(response);
    if (bodyWithUsage && rejectsUsageOption(response.status, text)) {
      const isTurnedOff = this.#turnOffUsageOption(target.endpoint);
      if (isTurnedOff) return this.fetch(input, { ...init, body: content });
    }
    const { failed, deferral } = this.#noteErrorResponse(run, target.endpoint, response, text);
    if (limit && deferral?.afterMs) await holdOrWarn(run, limit, deferral.afterMs, deferral.reason);
    return failed;
  }

  #mayAddUsageOption(endpoint: string, headers: Headers): boolean {
    // AWS's signature covers the body, so that must not change.
    const isSigned = headers.get("authorization")?.startsWith("AWS4-");
    return !isSigned && !this.#withoutUsageOption.has(endpoint);
  }

  /** Stops adding `stream_options` for an endpoint. Returns false if no further endpoint can be remembered. */
  #turnOffUsageOption(endpoint: string): boolean {
    if (this.#withoutUsageOption.size < ENDPOINTS_MAX) this.#withoutUsageOption.add(endpoint);
    return this.#withoutUsageOption.has(endpoint);
  }

  /** Remembers the run's latest failure. Returns the response for the caller, and a deferral if waiting helps. */
  #noteErrorResponse(run: MeteredRun, endpoint: string, response: Response, text: string) {
    // The headers of a fetched response cannot be changed, but those of a copy can.
    const failed = withBody(response, response.body);
    // This header keeps the run's deferral from holding a second limit.
    if (this.settings.limit) failed.headers.set(LIMIT_HEADER, "own");
    const failure = { status: response.status, headers: failed.headers, responseBody: text, url: endpoint };
    lastFailures.set(run.account, failure);
    return { failed, deferral: deferralOf(failure) };
  }
}

/** Sends a GET, and notes how it ends, so that `patient` can wait out its failure. */
async function read({ account, requests }: MeteredRun, url: string, send: Send): Promise<Response> {
  account.hasReplayedPoll = false;
  try {
    const response = await send();
    const { status, body } = response;
    requests.reads.set(url, () => status >= 500 || status === 408 || isErrored(body as never));
    return response;
  } catch (error) {
    requests.reads.set(url, () => true);
    throw error;
  }
}

function rejectOutsideRun(path: string, headers: Headers): Response {
  const problem = `a metered fetch was asked to call ${path} outside a run, so the request was not sent`;
  const remedy = 'Call it from a handler, or pass outsideRun: "allow" to send such requests uncounted';
  return failWithoutRetry(new InvalidArgument(`${problem}. ${remedy}`), headers);
}

function rejectForeignFormat(run: MeteredRun, path: string, headers: Headers): Response {
  const problem = `a metered fetch reads only the formats of OpenAI and Anthropic, so ${path} was not called`;
  const remedy = "Use the provider's OpenAI-compatible API, or a plain fetch with run.reserve()";
  const error = new InvalidArgument(`${problem}. ${remedy}`);
  lastFailures.set(run.account, error);
  return failWithoutRetry(error, headers);
}

function rejectsUsageOption(status: number, errorBody: string): boolean {
  return [400, 422].includes(status) && /stream_options|include_usage/.test(errorBody);
}

function holdOrWarn({ context }: MeteredRun, limit: string, ms: number, reason: string): Promise<void> {
  return holdLimit(context.connection, limit, ms, reason).catch((error) => {
    context.log.warn(`could not put limit ${JSON.stringify(limit)} on hold: ${error}`);
  });
}

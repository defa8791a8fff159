/** A `fetch` that reserves the highest cost of each model request, and charges its real cost to the current run. */

import { AMOUNT_MAX, type Amount, checkTokens, nothingOf } from "../../base/amounts.js";
import { checkChoice, checkOptions, wrongValue } from "../../base/arguments.js";
import { shorten } from "../../base/descriptions.js";
import { type Duration, toMs } from "../../base/durations.js";
import { InvalidArgument } from "../../base/errors.js";
import { CallKind } from "../../base/generated/tenure/v1/job_pb.js";
import type { CallLog, Entry } from "../../replay/reporting/call-log.js";
import { acquireLimit, holdLimit } from "../../runs/limits.js";
import { classifyError, outcomeOfStatus } from "../../session/records/error-outcomes.js";
import type { MeteredRun } from "../account.js";
import { currentMeteredRun } from "../account.js";
import { deferralOf, isOwnError, LIMIT_HEADER } from "../providers/deferrals.js";
import { fields } from "../providers/json.js";
import { deliver, lastFailures } from "../providers/rejections.js";
import { awaitUsage, countFinished } from "./background.js";
import { Try } from "./backoff.js";
import { Meter } from "./meter.js";
import { checkModels, completePrice, type Price, type Pricing } from "./prices.js";
import { withRecording } from "./recording/fetch.js";
import { kindOf, type ModelRequest, readRequest, storedResponseId } from "./requests.js";
import { ResponseReader, withBody } from "./responses.js";
import { reportedCost } from "./usage.js";
import { warnAboutWebSockets, watchWebSockets } from "./websockets.js";

const NOTES_MAX = 100;
const ERROR_BYTES_MAX = 65_536;
const LIMIT_WAIT_MS = 60_000;
const NO_PRICE =
  'If that names a deployment or a router, pass its model: meteredFetch({ models: { NAME: "gpt-4o" } }). ' +
  "Otherwise, install or upgrade @pydantic/genai-prices, or pass meteredFetch({ price: { input, output } })";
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
  /** A shared limit that each request waits for, for up to 60 s. A 429 that names a delay holds it on all replicas. */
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
  /** The time that a request waits for a budget that only other reservations fill. Defaults to 30 s. */
  wait?: Duration;
  /** A model request outside a run throws `InvalidArgument`. With "allow", it is sent uncounted. */
  outsideRun?: "throw" | "allow";
  /** The function that sends the requests. Defaults to the global `fetch`. */
  fetch?: typeof fetch;
}

/** Returns a `fetch` for the OpenAI, Anthropic and AI SDKs. One serves all runs of a process. */
export function meteredFetch(options: MeteredFetchOptions = {}): typeof fetch {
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
  const waitMs = toMs(options.wait ?? "30s", "wait");
  const assumed = {
    input: checkTokens(options.assumedInputTokens ?? 100_000, "assumedInputTokens"),
    output: checkTokens(options.assumedOutputTokens ?? 8_192, "assumedOutputTokens"),
  };
  const meter = new Meter();
  const rejectsStreamOptions = new Set<string>();
  watchWebSockets();

  /** Reserves the request's highest cost, and waits for the shared limit. */
  async function admit(run: MeteredRun, request: ModelRequest, pricing: Pricing, cancel?: AbortSignal) {
    const { context, account } = run;
    const cost = meter.estimate(run, request, pricing);
    const reserved = { micros: cost, tokens: Math.min(request.input + request.output, AMOUNT_MAX) };
    await context.callLog.waiting("budget", account.take(reserved, waitMs, cancel));
    try {
      warnAboutWebSockets(run);
      const unpriced = `the price of model ${JSON.stringify(request.model)} is unknown`;
      // Only an admitted run knows which units are capped.
      if (cost === undefined && account.capsDollars) {
        const problem = `job ${context.message.job} has a cap in dollars, but ${unpriced}, so the request was not sent`;
        throw new InvalidArgument(`${problem}. ${NO_PRICE}. For a model that costs nothing, both prices are 0`);
      }
      if (cost === undefined)
        meter.warnOnce(run, `${unpriced}, so only its tokens and a reported charge count. ${NO_PRICE}`);
      if (limit) {
        // The wait must end before the run times out, because a timeout would use up an attempt.
        const wait = Math.min(LIMIT_WAIT_MS, Math.max(context.remainingMs() / 2, 0));
        const signal = cancel ? AbortSignal.any([cancel, context.signal]) : context.signal;
        await acquireLimit(context.connection, limit, { tokens: request.typical, wait, signal });
      }
      cancel?.throwIfAborted();
      context.throwIfEnded();
    } catch (error) {
      account.release(reserved, nothingOf(reserved));
      throw error;
    }
    return reserved;
  }

  /** Passes on a response that an earlier request has started, and counts it if it has finished in the background. */
  function observeStored(run: MeteredRun | undefined, key: string, response: Response, pricing: Pricing): Response {
    const choices = 1;
    const hidesUsage = false;
    const reader = new ResponseReader(choices, hidesUsage);
    const charge = (isKnown: boolean): boolean => {
      if (!run || run.account.finished.aborted) {
        if (outsideRun === "throw") meter.warnOnce(run, FETCHED_OUTSIDE);
        return false;
      }
      if (!isKnown) meter.warnOnce(run, FETCHED_UNKNOWN);
      const { known, atLeast } = meter.measure(run, reader, pricing);
      run.account.release({}, known, atLeast);
      return true;
    };
    return observe(response, reader, () => countFinished(key, reader, charge));
  }

  /** Sends one request. For a model, it reserves the highest cost first, and settles that however the request ends. */
  const metered: typeof fetch = async (input, init) => {
    const original = typeof input === "object" && "url" in input ? input : undefined;
    const url = new URL(original?.url ?? String(input));
    // The query is left out, because it can contain an API key.
    const path = url.pathname.replace(/\/+$/, "");
    const method = init?.method ?? original?.method ?? "GET";
    const endpoint = url.origin + path;
    const kind = kindOf(method, path);
    const storedId = storedResponseId(method, path);
    const run = currentMeteredRun();
    const pricing = { seller: options.provider ?? endpoint, price, models };

    // First, the requests that get no reservation: they are passed on, or rejected.
    if (storedId) {
      const response = await send(input, init);
      return response.ok ? observeStored(run, `${url.host} ${storedId}`, response, pricing) : response;
    }
    if (kind === "unknown") {
      // Without its IDs, each endpoint gives only one warning.
      const shown = path.replace(/\/[^/]*\d[^/]{7,}/g, "/ID");
      meter.warnOnce(run, `POST ${shown} is not metered. If it costs money, record that with run.spend({ usd })`);
    }
    if (kind === "free" || kind === "unknown") return send(input, init);
    if (!run && outsideRun === "allow") return send(input, init);
    const headers = new Headers(init?.headers ?? original?.headers);
    if (!run) {
      const problem = `a metered fetch was asked to call ${path} outside a run, so the request was not sent`;
      const remedy = 'Call it from a handler, or pass outsideRun: "allow" to send such requests uncounted';
      return deliver(new InvalidArgument(`${problem}. ${remedy}`), headers);
    }
    if (kind === "foreign") {
      const problem = `a metered fetch reads only the formats of OpenAI and Anthropic, so ${path} was not called`;
      const remedy = "Use the provider's OpenAI-compatible API, or a plain fetch with run.reserve()";
      const error = new InvalidArgument(`${problem}. ${remedy}`);
      lastFailures.set(run.account, error);
      return deliver(error, headers);
    }

    // Reserve the highest cost.
    const { account, context } = run;
    const given = init?.body ?? original?.body;
    const content = typeof given === "string" ? given : Buffer.from(await new Response(given).arrayBuffer());
    const request = readRequest(path, content.toString(), assumed, meter.sizes, models);
    const { entry, end } = showRequest(context.callLog, request.model);
    let reserved: Partial<Amount>;
    try {
      reserved = await context.callLog.inside(entry, () =>
        admit(run, request, pricing, init?.signal ?? original?.signal),
      );
      lastFailures.delete(account);
    } catch (error) {
      end(error);
      lastFailures.set(account, error);
      return deliver(error, headers);
    }

    // Withhold the request if its model is backing off.
    const thisTry = new Try(run, endpoint, request.model, content);
    if (!(await thisTry.isAdmitted())) {
      account.release(reserved, nothingOf(reserved));
      end("not sent, because the model has not answered recent requests");
      const withheld = thisTry.withheldResponse();
      lastFailures.set(account, withheld);
      return withheld;
    }
    const noteError = (error: unknown): void => {
      lastFailures.set(account, error);
      if ((init?.signal ?? original?.signal)?.aborted) thisTry.cancel();
      else thisTry.fail({ needsPause: classifyError(error) !== "notDone" });
    };

    // The signature covers the body, so that must not change.
    const isSigned = headers.get("authorization")?.startsWith("AWS4-");
    const bodyWithUsage = isSigned || rejectsStreamOptions.has(endpoint) ? undefined : request.bodyWithUsage;
    if (bodyWithUsage) headers.delete("content-length");
    let response: Response;
    try {
      response = await send(input, { ...init, headers: [...headers], body: bodyWithUsage ?? content });
    } catch (error) {
      const known = classifyError(error) === "notDone" ? nothingOf(reserved) : {};
      const ifAborted = context.signal.aborted ? "unsettled" : "timeout"; // SDKs abort a request at their timeout
      account.release(reserved, known, {}, entry, causeOf(error, ifAborted));
      noteError(error);
      end(error);
      throw error;
    }

    // The usage is in the body, so the reservation is settled while the caller reads that.
    if (response.ok) {
      const reader = new ResponseReader(request.choices, bodyWithUsage !== undefined);
      reader.reported = reportedCost({ cost: response.headers.get("x-litellm-response-cost") });
      const settle = (final = reader, cause = "background"): void => {
        const { known, atLeast } = meter.measure(run, final, pricing, request);
        account.release(reserved, known, atLeast, entry, cause);
      };
      reader.onBackground = (id) => awaitUsage(run, `${url.host} ${id}`, settle);
      return observe(response, reader, (ended, thrown) => {
        const error = thrown ?? describeFailedBody(reader, ended);
        // An SDK aborts a stream that its caller stops reading.
        if (error === undefined || fields(thrown).name === "AbortError") thisTry.succeed();
        else noteError(error);
        if (reader.backgroundId) countFinished(`${url.host} ${reader.backgroundId}`, reader);
        else settle(reader, reader.failed ? "error" : causeOf(error));
        if (ended && !reader.answer && !reader.backgroundId)
          meter.warnOnce(run, `${endpoint} reported no usage, so its cost is unconfirmed`);
        end(error);
      });
    }

    const { status } = response;
    // A clear rejection and the provider's own 500 are not billed. After a gateway's error, the cost is unconfirmed.
    const isOwn = isOwnError(status, response.headers);
    const isRejected = outcomeOfStatus(status) === "notDone";
    account.release(reserved, isOwn || isRejected ? nothingOf(reserved) : {}, {}, entry, `http_${status}`);
    if (isRejected) thisTry.skip();
    else thisTry.fail({ needsPause: !isOwn });
    end(`HTTP ${status} ${response.statusText}`.trim());

    const text = await peek(response);
    if (bodyWithUsage && [400, 422].includes(status) && /stream_options|include_usage/.test(text)) {
      // The server has rejected only the field that was added to the caller's request.
      if (rejectsStreamOptions.size < NOTES_MAX) rejectsStreamOptions.add(endpoint);
      // If the set is full, another try would add the field again.
      if (rejectsStreamOptions.has(endpoint)) return metered(input, { ...init, body: content });
    }

    // The headers of a fetched response cannot be changed, but those of a copy can.
    const failed = withBody(response, response.body);
    if (limit) failed.headers.set(LIMIT_HEADER, "own");
    const failure = { status, headers: failed.headers, responseBody: text, url: endpoint };
    lastFailures.set(account, failure);
    const deferral = deferralOf(failure);
    if (limit && deferral?.afterMs) {
      await holdLimit(context.connection, limit, deferral.afterMs, deferral.reason).catch((error) => {
        context.log.warn(`could not put limit ${JSON.stringify(limit)} on hold: ${error}`);
      });
    }
    return failed;
  };
  return options.record ? withRecording(metered) : metered;
}

function describeFailedBody(reader: ResponseReader, hasBodyEnded: boolean): string | undefined {
  if (reader.failed) return "the response is an error";
  if (hasBodyEnded && !reader.complete && !reader.ended) return "the response was cut off";
  return undefined;
}

/** Returns the code of `CostCause` for a request that ended without its usage. */
function causeOf(error: unknown, ifAborted = "unsettled"): string {
  if (error === undefined) return "no_usage";
  const names = `${fields(error).name} ${fields(fields(error).cause).name}`;
  if (names.includes("Timeout")) return "timeout";
  return names.includes("Abort") ? ifAborted : "connection";
}

/**
 * Reports a request as a call.
 * Inside a loop's turn, it reuses the turn's entry, and leaves ending that to the turn.
 */
function showRequest(callLog: CallLog, model: string): { entry: Entry; end(error: unknown): void } {
  const turn = callLog.current;
  const name = shorten(model || "model", 128);
  if (turn.shown.kind === CallKind.MODEL) {
    // After an earlier try, the detail already names a model, as in "turn 2, gpt-4o".
    const turnLabel = turn.shown.detail?.split(",")[0];
    turn.shown.detail = `${turnLabel}, ${name}`;
    return { entry: turn, end() {} };
  }
  const entry = callLog.start({ kind: CallKind.MODEL, name });
  const end = (error: unknown): void => {
    if (error !== undefined) entry.fail(error);
    entry.end();
  };
  return { entry, end };
}

/** Passes the body through `reader`, and calls `settle` once: when the usage is final, or the body ends in any way. */
function observe(
  response: Response,
  reader: ResponseReader,
  settle: (ended: boolean, error: unknown) => void,
): Response {
  let isOpen = true;
  const finish = ({ hasBodyEnded, error }: { hasBodyEnded: boolean; error?: unknown }): void => {
    if (isOpen) settle(hasBodyEnded, error);
    isOpen = false;
  };
  if (!response.body) {
    finish({ hasBodyEnded: true });
    return response;
  }
  const source = response.body.getReader();
  source.closed.catch((error) => finish({ hasBodyEnded: false, error }));
  const body = new ReadableStream<Uint8Array>({
    async pull(controller) {
      for (;;) {
        const { done, value } = await source.read();
        const bytes = done ? reader.end() : reader.feed(value);
        // Settle before the caller sees the last event, because it may stop reading there.
        if (done || reader.final) finish({ hasBodyEnded: done });
        if (bytes.length) controller.enqueue(new Uint8Array(bytes));
        if (done) controller.close();
        // The reader withholds a partial event. Keep reading then, because a pull without a chunk is not repeated.
        if (done || bytes.length) return;
      }
    },
    cancel(reason) {
      finish({ hasBodyEnded: false });
      return source.cancel(reason);
    },
  });
  return withBody(response, body);
}

/** Returns the start of a body, which stays readable. */
async function peek(response: Response): Promise<string> {
  const source = response.clone().body?.getReader();
  let text = "";
  while (source && text.length < ERROR_BYTES_MAX) {
    const value = (await source.read().catch(() => undefined))?.value;
    if (!value) break;
    text += Buffer.from(value).toString();
  }
  source?.cancel().catch(() => {});
  return text;
}

/** A `fetch` that reserves the highest cost of each model request, and charges its real cost to the current run. */

import { checkChoice, checkOptions, wrongValue } from "../arguments.js";
import { type Duration, toMs } from "../durations.js";
import { classifyError, outcomeOfStatus } from "../effects/outcomes.js";
import { InvalidArgument } from "../errors.js";
import { acquireLimit, holdLimit } from "../limits.js";
import { standardError } from "../log.js";
import type { RunContext } from "../worker/context.js";
import { currentRun } from "../worker/current.js";
import type { Account } from "./account.js";
import { AMOUNT_MAX, type Amount, checkTokens, nothingOf, roundUp } from "./amounts.js";
import { entries, fields } from "./json.js";
import { completePrice, costOf, highestCost, type Price } from "./prices.js";
import { deferralOf, LIMIT_HEADER } from "./providers.js";
import { deliver, lastFailures } from "./rejections.js";
import { kindOf, type ModelRequest, readRequest } from "./requests.js";
import { ResponseReader } from "./responses.js";
import { readUsage } from "./usage.js";

const [SIZES_MAX, NOTES_MAX, ERROR_BYTES_MAX, LIMIT_WAIT_MS] = [10_000, 100, 65_536, 60_000];
const NO_PRICE = "Install or upgrade @pydantic/genai-prices, or pass meteredFetch({ price: { input, output } })";

export interface MeteredFetchOptions {
  /** A shared limit that each request waits for, for up to 60 s. A 429 that names a delay holds it on all replicas. */
  limit?: string;
  /** The price of all models that this function calls. By default, @pydantic/genai-prices has the prices. */
  price?: Price;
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

type Run = { context: RunContext; account: Account };

/** Returns a `fetch` for the OpenAI, Anthropic and AI SDKs. One serves all runs of a process. */
export function meteredFetch(options: MeteredFetchOptions = {}): typeof fetch {
  checkOptions(options, "meteredFetch", {
    limit: "string",
    price: "object",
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
  const waitMs = toMs(options.wait ?? "30s", "wait");
  const assumed = {
    input: checkTokens(options.assumedInputTokens ?? 100_000, "assumedInputTokens"),
    output: checkTokens(options.assumedOutputTokens ?? 8_192, "assumedOutputTokens"),
  };
  /** The model tokens of recent responses and their items, to which a later request can refer by ID. */
  const sizes = new Map<unknown, number>();
  const [warned, rejectsStreamOptions] = [new Set<string>(), new Set<string>()];

  function warnOnce(run: Run | undefined, text: string): void {
    if (warned.has(text) || warned.size >= NOTES_MAX) return;
    warned.add(text);
    (run?.context.log ?? standardError).warn(text);
  }

  /** Reserves the request's highest cost, and waits for the shared limit. */
  async function admit(run: Run, request: ModelRequest, seller: string, cancel?: AbortSignal) {
    const { context, account } = run;
    const cost = highestCost(request, seller, price);
    const reserved = { micros: cost && roundUp(cost), tokens: Math.min(request.input + request.output, AMOUNT_MAX) };
    await account.take(reserved, waitMs, cancel);
    try {
      const unpriced = `the price of model ${JSON.stringify(request.model)} is unknown`;
      // Only an admitted run knows which units are capped.
      if (cost === undefined && account.capsDollars) {
        const problem = `job ${context.message.job} has a cap in dollars, but ${unpriced}, so the request was not sent`;
        throw new InvalidArgument(`${problem}. ${NO_PRICE}. For a model that costs nothing, both prices are 0`);
      }
      if (cost === undefined) warnOnce(run, `${unpriced}, so only its tokens count. ${NO_PRICE}`);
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

  /** Returns the cost that a response has reported so far. */
  function measure(run: Run, { answer, complete }: ResponseReader, model: string, seller: string): Partial<Amount> {
    if (!answer) return {};
    try {
      const calls = readUsage(answer);
      const tokens = calls.reduce((sum, call) => sum + call.input + call.output + call.unexplained, 0);
      const micros = calls.reduce((sum, call) => sum + (costOf(call, model, seller, price) ?? Number.NaN), 0);
      for (const each of complete ? [answer, ...entries(answer.output)] : []) {
        if (typeof each.id !== "string" || each.id.length > 256) continue;
        sizes.set(each.id, (each !== answer && calls[0]?.output) || tokens);
        if (sizes.size > SIZES_MAX) sizes.delete(sizes.keys().next().value);
      }
      // Some servers fill in zeros for a usage that they do not know.
      return tokens ? { micros: Number.isNaN(micros) ? undefined : roundUp(micros), tokens } : {};
    } catch (error) {
      warnOnce(run, `the usage of a response cannot be read, so its reservation counts: ${fields(error).message}`);
      return {};
    }
  }

  return async function metered(input, init): Promise<Response> {
    const original = typeof input === "object" && "url" in input ? input : undefined;
    const url = new URL(original?.url ?? String(input));
    // The query is left out, because it can contain an API key.
    const path = url.pathname.replace(/\/+$/, "");
    const [endpoint, kind] = [url.origin + path, kindOf(init?.method ?? original?.method ?? "GET", path)];
    const run = currentRun.getStore();
    if (kind === "unknown") {
      const shown = path.replace(/\/[^/]*\d[^/]{7,}/g, "/ID");
      warnOnce(run, `POST ${shown} is not metered. If it costs money, record that with run.spend({ usd })`);
    }
    if (kind === "free" || kind === "unknown" || (!run && outsideRun === "allow")) return send(input, init);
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
    const { account, context } = run;
    const given = init?.body ?? original?.body;
    const content = typeof given === "string" ? given : Buffer.from(await new Response(given).arrayBuffer());
    const request = readRequest(path, content.toString(), assumed, sizes);
    const seller = options.provider ?? endpoint;
    let reserved: Partial<Amount>;
    try {
      reserved = await admit(run, request, seller, init?.signal ?? original?.signal);
      lastFailures.delete(account);
    } catch (error) {
      lastFailures.set(account, error);
      return deliver(error, headers);
    }

    const isSigned = headers.get("authorization")?.startsWith("AWS4-");
    const bodyWithUsage = isSigned || rejectsStreamOptions.has(endpoint) ? undefined : request.bodyWithUsage;
    if (bodyWithUsage) headers.delete("content-length");
    let response: Response;
    try {
      response = await send(input, { ...init, headers: [...headers], body: bodyWithUsage ?? content });
    } catch (error) {
      account.release(reserved, classifyError(error) === "notDone" ? nothingOf(reserved) : {});
      throw error;
    }
    if (response.ok) {
      const reader = new ResponseReader(request.choices, bodyWithUsage !== undefined);
      return observe(response, reader, (ended) => {
        if (ended && !reader.answer)
          warnOnce(run, `${endpoint} reported no usage, so the reservation counts as in doubt`);
        const cost = measure(run, reader, request.model, seller);
        account.release(reserved, reader.complete ? cost : {}, cost);
      });
    }

    const { status } = response;
    account.release(reserved, outcomeOfStatus(status) === "notDone" ? nothingOf(reserved) : {});
    const text = await peek(response);
    if (bodyWithUsage && [400, 422].includes(status) && /stream_options|include_usage/.test(text)) {
      // The server has rejected only the field that was added to the caller's request.
      if (rejectsStreamOptions.size < NOTES_MAX) rejectsStreamOptions.add(endpoint);
      if (rejectsStreamOptions.has(endpoint)) return metered(input, { ...init, body: content });
    }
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
}

/** Passes the body through `reader`, and calls `settle` once: when the usage is final, or the body ends in any way. */
function observe(response: Response, reader: ResponseReader, settle: (ended: boolean) => void): Response {
  let open = true;
  const finish = (ended = false): void => {
    if (open) settle(ended);
    open = false;
  };
  if (!response.body) {
    finish(true);
    return response;
  }
  const source = response.body.getReader();
  source.closed.catch(() => finish());
  const body = new ReadableStream<Uint8Array>({
    async pull(controller) {
      for (;;) {
        const { done, value } = await source.read();
        const bytes = done ? reader.end() : reader.feed(value);
        // Settle before the caller sees the last event, because it may stop reading there.
        if (done || reader.final) finish(done);
        if (bytes.length) controller.enqueue(new Uint8Array(bytes));
        if (done) controller.close();
        if (done || bytes.length) return;
      }
    },
    cancel(reason) {
      finish();
      return source.cancel(reason);
    },
  });
  return withBody(response, body);
}

function withBody({ status, statusText, headers, url }: Response, body: Response["body"]): Response {
  const response = new Response(body, { status, statusText, headers: [...headers] });
  return Object.defineProperty(response, "url", { value: url });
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

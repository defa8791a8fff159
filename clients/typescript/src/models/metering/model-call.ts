/** One metered request to a model. It reserves the highest cost first, and settles that however the request ends. */

import { AMOUNT_MAX, type Amount, nothingOf, perUnit, UNITS } from "../../base/amounts.js";
import { shorten } from "../../base/descriptions.js";
import { InvalidArgument } from "../../base/errors.js";
import { CallKind } from "../../base/generated/tenure/v1/job_pb.js";
import { withAny } from "../../base/signals.js";
import { Claim } from "../../jobs/claims.js";
import { acquireLimit, LIMIT_WAIT_MS } from "../../jobs/limits.js";
import type { CallLog, Entry } from "../../jobs/reporting/call-log.js";
import { classifyError, outcomeOfStatus } from "../../session/records/error-outcomes.js";
import { beforeRequest, RequestLog } from "../../session/records/observed-requests.js";
import type { MeteredRun } from "../current.js";
import { ProviderError } from "../providers/body-errors.js";
import { isOwnError, judgeBodyError } from "../providers/deferrals.js";
import { fields } from "../providers/json.js";
import { lastFailures } from "../providers/rejections.js";
import { awaitUsage, countFinished } from "./background.js";
import type { Try } from "./backoff.js";
import { observeBody } from "./bodies.js";
import type { Meter } from "./meter.js";
import type { Pricing } from "./prices.js";
import type { ModelRequest } from "./requests.js";
import { ResponseReader } from "./responses.js";
import { reportedCost } from "./usage.js";
import { warnAboutWebSockets } from "./websockets.js";

/** A reservation grows this much beyond the output that has arrived, so that not every event has to be priced. */
const GROWTH = 1.05;
const NO_PRICE =
  'If that names a deployment or a router, pass its model: meteredFetch({ models: { NAME: "gpt-4o" } }). ' +
  "Otherwise, install or upgrade @pydantic/genai-prices, or pass meteredFetch({ price: { input, output } })";

/** The destination of a request, and the prices there. */
export interface Target {
  readonly host: string;
  readonly path: string;
  /** The URL without its query, which can contain an API key. */
  readonly endpoint: string;
  readonly pricing: Pricing;
}

/** Call `reserve`, and then the one `end...` method that fits the outcome. */
export class ModelCall {
  readonly #report: CallReport;
  #claim!: Claim;
  #reservedOutput = 0;
  #wasAccepted = false;

  constructor(
    private readonly run: MeteredRun,
    private readonly meter: Meter,
    private readonly target: Target,
    private readonly request: ModelRequest,
    private readonly callerSignal: AbortSignal | undefined,
  ) {
    this.#report = startReport(run.context.callLog, request.model);
  }

  /** Reserves the request's highest cost, and waits for the shared limit. After an error, nothing stays reserved. */
  reserve(waitMs: number | undefined, limit: string | undefined): Promise<void> {
    const { run, request, callerSignal } = this;
    const { context, account } = run;
    const wait = async (): Promise<void> => {
      this.#claim = new Claim(this.#planReservation(request.output), run.claim);
      await account.take(this.#claim, waitMs, callerSignal);
      try {
        // These two checks follow `take`, because the account may only then know whether dollars are capped.
        warnAboutWebSockets(run);
        if (this.#claim.amount.micros === undefined) this.#rejectOrWarnUnpriced();
        if (limit) await this.#waitForLimit(limit);
        callerSignal?.throwIfAborted();
        context.throwIfEnded();
        context.waits.throwIfClosing();
      } catch (error) {
        account.free(this.#claim);
        throw error;
      }
    };
    return context.callLog.inside(this.#report.entry, () => beforeRequest(wait));
  }

  /** Returns the amount to reserve for this many tokens of output. */
  #planReservation(output: number): Partial<Amount> {
    this.#reservedOutput = output;
    const micros = this.meter.estimate(this.run, { ...this.request, output }, this.target.pricing);
    return { micros, tokens: Math.min(this.request.input + output, AMOUNT_MAX) };
  }

  /** Keeps the reservation above the output that has arrived. However the response ends, that much then counts. */
  #coverOutput(reader: ResponseReader): void {
    // An estimate can be too high, so only a certain count shows that a provider has exceeded a stated maximum.
    const arrived = this.request.isUnbounded ? reader.outputTokens : reader.outputEvents;
    if (arrived <= this.#reservedOutput || this.#claim.state === "ended") return;
    const { amount } = this.#claim;
    const needed = this.#planReservation(Math.floor(arrived * GROWTH));
    const more = perUnit((unit) => Math.max((needed[unit] ?? 0) - (amount[unit] ?? 0), 0));
    for (const unit of UNITS.filter((each) => more[each])) {
      amount[unit] = needed[unit];
      // This is already being spent, so it cannot wait for an allowance. Freeing a negative amount reserves it at once.
      this.run.account.free(new Claim({ [unit]: -more[unit] }, undefined));
    }
  }

  noteSent(): void {
    this.#claim.state = "sent";
  }

  /** Sends the request. After a redirect to its result, the model may have worked, however the rest fails. */
  send(fetch: () => Promise<Response>): Promise<Response> {
    return RequestLog.reportStatuses((status) => {
      this.#wasAccepted ||= [301, 302, 303].includes(status);
    }, fetch);
  }

  #rejectOrWarnUnpriced(): void {
    const { context, account } = this.run;
    const unpriced = `the price of model ${JSON.stringify(this.request.model)} is unknown`;
    if (account.capsDollars) {
      const problem = `job ${context.message.job} has a cap in dollars, but ${unpriced}, so the request was not sent`;
      throw new InvalidArgument(`${problem}. ${NO_PRICE}. For a model that costs nothing, both prices are 0`);
    }
    this.meter.warnOnce(this.run, `${unpriced}, so only its tokens and a reported charge count. ${NO_PRICE}`);
  }

  #waitForLimit(limit: string): Promise<unknown> {
    const { context } = this.run;
    // The wait must end before the run times out, because a timeout would use up an attempt.
    const waitMs = Math.min(LIMIT_WAIT_MS, context.untilDeadlineMs() / 2);
    return withAny([this.callerSignal, context.signal], ({ signal }) =>
      acquireLimit(context.connection, limit, { tokens: this.request.typical, signal }, waitMs),
    );
  }

  /** Ends a call for which `reserve` has thrown. */
  endUnreserved(error: unknown): void {
    this.#report.end(error);
    lastFailures.set(this.run.account, error);
  }

  /** Ends a call that is not sent because its model is backing off. Returns the 503 for the caller. */
  endWithheld(thisTry: Try): Response {
    this.run.account.free(this.#claim);
    this.#report.end("not sent, because the model has not answered recent requests");
    const withheld = thisTry.withheldResponse();
    lastFailures.set(this.run.account, withheld);
    return withheld;
  }

  /** Ends a call for which `fetch` has thrown. It is free only if the error proves that it was not processed. */
  endWithoutResponse(thisTry: Try, error: unknown): void {
    const isFree = classifyError(error) === "notDone";
    // SDKs abort a request at their timeout, so an abort is a timeout unless the run itself was stopped.
    const causeIfAborted = this.run.context.signal.aborted ? "unsettled" : "timeout";
    this.#settleFailure({ isFree, cause: causeOf(error, causeIfAborted) });
    this.#noteError(thisTry, error);
    this.#report.end(error);
  }

  endWithErrorStatus(thisTry: Try, { status, statusText, headers }: Response): void {
    // A clear rejection and the provider's own 500 are not billed. After a gateway's error, the cost is unconfirmed.
    const isProvidersError = isOwnError(status, headers);
    const isRedirect = status < 400 && headers.has("location");
    const isRejected = outcomeOfStatus(status) === "notDone";
    this.#settleFailure({ isFree: isProvidersError || isRejected, cause: `http_${status}` });
    if (isRejected) thisTry.skip();
    else if (isRedirect) thisTry.succeed();
    else thisTry.fail({ needsPause: !isProvidersError });
    this.#report.end(`HTTP ${status} ${statusText}`.trim());
  }

  /** Returns a successful response for the caller. Its usage is in the body, so the call ends while that is read. */
  endAfterBody(thisTry: Try, response: Response, { hidesUsage }: { hidesUsage: boolean }): Response {
    const reader = new ResponseReader(this.request.choices, hidesUsage);
    reader.reportedMicros = reportedCost({ cost: response.headers.get("x-litellm-response-cost") });
    reader.onError = (error) =>
      thisTry.noteBodyError({ error, url: this.target.endpoint, kind: judgeBodyError(error) });
    // A background response keeps its reservation until some request fetches the finished response.
    const settleBackground = (finished?: ResponseReader) => this.#settleUsage(finished ?? reader, "background");
    reader.onBackground = (id) => awaitUsage(this.run, `${this.target.host} ${id}`, settleBackground);
    const end = (hasBodyEnded: boolean, thrown: unknown) => this.#endBody(thisTry, reader, hasBodyEnded, thrown);
    return observeBody(response, reader, end, {
      progress: this.#claim,
      onChunk: () => this.#coverOutput(reader),
      toException: (error) => {
        const exception = new ProviderError(error, this.target.endpoint);
        lastFailures.set(this.run.account, exception);
        return exception;
      },
    });
  }

  #endBody(thisTry: Try, reader: ResponseReader, hasBodyEnded: boolean, thrown: unknown): void {
    const { host, endpoint } = this.target;
    const error = thrown ?? describeFailedBody(reader, hasBodyEnded);
    // An SDK aborts a stream that its caller stops reading. The model has still answered.
    if (error === undefined || fields(thrown).name === "AbortError") thisTry.succeed();
    else this.#noteError(thisTry, error);

    if (reader.backgroundId) {
      if (this.#claim.state === "sent") this.#claim.state = "background";
      countFinished(`${host} ${reader.backgroundId}`, reader);
    } else {
      this.#settleUsage(reader, reader.hasError ? "error" : causeOf(error));
      const lacksUsage = hasBodyEnded && !reader.answer;
      if (lacksUsage) this.meter.warnOnce(this.run, `${endpoint} reported no usage, so its cost is unconfirmed`);
    }
    this.#report.end(error ?? (reader.status === "failed" ? "the response is an error" : undefined));
  }

  #settleUsage(reader: ResponseReader, causeIfUnconfirmed: string): void {
    const { known, atLeast } = this.meter.measure(this.run, reader, this.target.pricing, this.request);
    this.run.account.release(this.#claim, known, atLeast, this.#report.entry, causeIfUnconfirmed);
  }

  /** Frees the reservation if the failure `isFree`. Otherwise all of it counts as unconfirmed, for this `cause`. */
  #settleFailure({ isFree, cause }: { isFree: boolean; cause: string }): void {
    const knownCost = isFree && !this.#wasAccepted ? nothingOf(this.#claim.amount) : {};
    this.run.account.release(this.#claim, knownCost, {}, this.#report.entry, cause);
  }

  /** Remembers the run's latest failure, and counts it toward the model's backoff. */
  #noteError(thisTry: Try, error: unknown): void {
    lastFailures.set(this.run.account, error);
    if (this.callerSignal?.aborted) thisTry.cancel();
    else thisTry.fail({ needsPause: classifyError(error) !== "notDone" });
  }
}

function describeFailedBody(reader: ResponseReader, hasBodyEnded: boolean): string | undefined {
  if (reader.hasError) return "the response is an error";
  if (hasBodyEnded && !reader.hasFullUsage && !reader.hasOutputEnded) return "the response was cut off";
  return undefined;
}

/** Returns the code of `CostCause` for a request that ended without its usage. */
function causeOf(error: unknown, ifAborted = "unsettled"): string {
  if (error === undefined) return "no_usage";
  const names = `${fields(error).name} ${fields(fields(error).cause).name}`;
  if (names.includes("Timeout")) return "timeout";
  return names.includes("Abort") ? ifAborted : "connection";
}

interface CallReport {
  readonly entry: Entry;
  end(error: unknown): void;
}

/**
 * Reports a request as a call.
 * Inside a loop's turn, it reuses the turn's entry, and leaves ending that to the turn.
 */
function startReport(callLog: CallLog, model: string): CallReport {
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

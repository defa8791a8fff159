/**
 * Withholds metered requests while their model backs off (outages.ts), together with the other replicas.
 *
 * Replicas share a pause as a hold on a shared limit that is named after the model. Only a replica that has itself seen
 * a failure asks for that limit, so a healthy model costs no call to the cluster.
 *
 * A withheld request gets a 503 and no error of Tenure, so that a fallback to another model still works.
 *
 * A *probe* is the one request that is sent after a pause, to see whether the model answers again.
 */

import { createHash } from "node:crypto";
import { now } from "../../base/clock.js";
import { TenureError } from "../../base/errors.js";
import type { RunContext } from "../../jobs/context.js";
import { acquireLimit, holdLimit } from "../../jobs/limits.js";
import type { BodyError, MeteredRun, RunRequests } from "../current.js";
import { BACKOFF_HEADER, RETRY_WITHHELD, WITHHELD } from "../providers/deferrals.js";
import { type Backoff, type Model, modelOf } from "../providers/outages.js";

const REASON = "requests to this model time out or get gateway errors";

/** One try of a metered request. Only its first outcome counts. */
export class Try {
  readonly #context: RunContext;
  readonly #runRequests: RunRequests;
  readonly #limitName: string;
  readonly #model: Model;
  readonly #requestDigest: string;
  /** The numbers of answers that the model had given, and the run had got, when this try started. */
  readonly #modelAnswersAtStart: number;
  readonly #runAnswersAtStart: number;
  readonly #earlierErrors: BodyError[];
  /** The backoffs that this try probes, often none. */
  readonly #probed: Backoff[];
  /** False if the request is withheld, or already has its outcome. */
  #isOpen: boolean;

  constructor({ context, requests }: MeteredRun, url: string, model: string, content: string | Buffer) {
    this.#context = context;
    this.#runRequests = requests;
    this.#limitName = limitName(url, model);
    this.#model = modelOf(context.connection, this.#limitName);
    this.#requestDigest = createHash("sha256")
      .update(`${context.message.idempotencyKey} ${url}`)
      .update(content)
      .digest("hex");
    this.#modelAnswersAtStart = this.#model.answers;
    this.#runAnswersAtStart = this.#runRequests.answers;
    requests.bodyErrors.delete(this.#requestDigest);
    this.#earlierErrors = [...requests.bodyErrors.values()];
    const probed = this.#model.admit(this.#requestDigest, now());
    this.#isOpen = probed !== undefined;
    this.#probed = probed ?? [];
  }

  /** Returns whether the request may be sent, given this replica's backoff and those of the others. */
  async isAdmitted(): Promise<boolean> {
    if (!this.#isOpen) return false;
    if (!this.#model.followsReplicas(this.#requestDigest)) return true;
    const { connection, signal } = this.#context;
    try {
      await acquireLimit(connection, this.#limitName, { wait: 0, signal });
    } catch (error) {
      // Without an answer from the cluster, this replica's own backoff still applies.
      if (error instanceof TenureError && error.reason === "LIMIT_REACHED") {
        this.skip();
        this.#model.joinBackoff(this.#requestDigest, now());
      }
    }
    if (!this.#context.valid) this.skip();
    // `skip` has closed the try if another replica backs off, or if the run has ended meanwhile.
    return this.#isOpen;
  }

  /** Returns the 503 that stands in for a request that was not sent. */
  withheldResponse(): Response {
    const code = this.#runRequests.failed.size ? RETRY_WITHHELD : WITHHELD;
    const message = `Tenure has not sent this request, because ${REASON}. It tries again after a pause`;
    const headers = { "retry-after": "1", "x-should-retry": "false", [BACKOFF_HEADER]: code };
    return Response.json({ error: { type: code, message } }, { status: 503, headers });
  }

  /** Ends a try that has cost nothing, so that the next request can probe in its place. */
  skip(): void {
    if (!this.#isOpen) return;
    for (const backoff of this.#probed) backoff.until = 0;
    this.#isOpen = false;
  }

  succeed(): void {
    if (!this.#isOpen) return;
    this.#isOpen = false;
    this.#runRequests.answers++;
    this.#runRequests.failed.delete(this.#requestDigest);
    this.#model.noteAnswer(this.#requestDigest);
    for (const each of this.#earlierErrors) each.isOvertaken = true;
  }

  /** Remembers an error inside a 200. A known kind ends the try, as the status of the same meaning would. */
  noteBodyError(error: BodyError): void {
    this.#runRequests.bodyErrors.set(this.#requestDigest, error);
    if (error.kind === "temporary") this.fail({ needsPause: true });
    else if (error.kind === "rejection") this.skip();
  }

  /** Ends an aborted try. SDKs abort at their own timeouts, so it counts as a failure unless the run was stopped. */
  cancel(): void {
    const { cause } = this.#context;
    const isStopped = cause !== undefined && cause !== "timeout";
    if (isStopped) {
      this.skip();
      return;
    }
    // If another request of the run was answered meanwhile, this one may only have lost a race.
    const hasOtherAnswer = this.#runRequests.answers !== this.#runAnswersAtStart;
    this.fail({ needsPause: !hasOtherAnswer });
  }

  /** Counts a failure. One that may have been billed can start a pause, which other replicas then share. */
  fail({ needsPause }: { needsPause: boolean }): void {
    if (!this.#isOpen) return;
    const { connection, message, log } = this.#context;
    const isAtFault = this.#model.noteFailure(this.#requestDigest, message.runId);
    this.#runRequests.failed.set(this.#requestDigest, isAtFault);
    if (!needsPause) {
      this.skip();
      return;
    }
    this.#isOpen = false;
    const pauseMs = this.#model.noteUnconfirmed(this.#requestDigest, this.#modelAnswersAtStart, now());
    if (!pauseMs) return;
    holdLimit(connection, this.#limitName, pauseMs, REASON).catch((error) => {
      log.warn(`could not put limit ${JSON.stringify(this.#limitName)} on hold: ${error}`);
    });
  }
}

/** Returns the name that both clients give to the limit of a model at an endpoint. */
export function limitName(url: string, model: string): string {
  const digest = createHash("sha256").update(`${url} ${model}`).digest("hex");
  return `outage-${model.replace(/[^A-Za-z0-9.]+/g, "-").slice(0, 40)}-${digest.slice(0, 8)}`;
}

/** One occurrence in virtual time, with a shared limit, a cap on its cost, and a slow provider that keeps a bill. */

import "../handlers/virtual-time.js";
import assert from "node:assert/strict";
import { setImmediate as nextIteration, setTimeout as sleep } from "node:timers/promises";
import { create } from "@bufbuild/protobuf";
import { serveJobs } from "../../src/api/wiring.js";
import { now } from "../../src/base/clock.js";
import { ExtendShareResponseSchema } from "../../src/base/generated/tenure/v1/budget_pb.js";
import { BeginOutcome } from "../../src/base/generated/tenure/v1/dedup_pb.js";
import {
  CallKind,
  type FailRunRequest,
  JobSpecSchema,
  type ReportCallsRequest,
} from "../../src/base/generated/tenure/v1/job_pb.js";
import { LimitService } from "../../src/base/generated/tenure/v1/limit_pb.js";
import { silent } from "../../src/base/log.js";
import { type Handler, type LimitOptions, LimitReached, meteredFetch, type Run } from "../../src/index.js";
import { History } from "../../src/integrations/testing/history.js";
import type { Outcome } from "../../src/integrations/testing/lifecycle.js";
import { MemoryCluster } from "../../src/integrations/testing/memory.js";
import { Store } from "../../src/integrations/testing/store.js";
import type { Attempt } from "../../src/jobs/attempt.js";
import { currentRun } from "../../src/jobs/current.js";
import { acquireLimit } from "../../src/jobs/limits.js";
import type { MeteredFetchOptions } from "../../src/models/metering/fetch.js";
import type { CallOptions, Connection } from "../../src/session/connection/types.js";
import { Replica } from "../../src/session/replica.js";
import { runInVirtualTime } from "../handlers/virtual-time.js";

performance.now = now;

/** No request leaves the process. Each call reserves 10 cents, and costs 2. */
export const BASE_URL = "http://127.0.0.1/v1";
const PRICE = { input: 0, output: 100 };
const USAGE = { prompt_tokens: 1, completion_tokens: 200, total_tokens: 201 };
const STEP_MS = 5_000;

export const pause = (seconds: number, signal?: AbortSignal) => sleep(seconds * 1_000, undefined, { signal });
export const hang = () => new Promise<never>(() => {});
export const currentAttempt = () => currentRun.getStore()?.context as Attempt;
export const limit = (options?: LimitOptions) => acquireLimit(currentAttempt().connection, "model", options);
export const times = <T>(count: number, task: (index: number) => T) =>
  Array.from({ length: count }, (_, index) => task(index));

/** The sidecar's rules: a sliding minute of five-second steps, each of which admits only its part. */
class Limit {
  heldUntil = 0;
  readonly #grantsByStep = new Map<number, number>();
  readonly #queue = new Set<() => void>();
  #timer: NodeJS.Timeout | undefined;

  constructor(private readonly perMinute: number) {}

  async take(waitMs: number, signal?: AbortSignal): Promise<void> {
    await nextIteration();
    signal?.throwIfAborted();
    const full = () => new LimitReached("full", { reason: "LIMIT_REACHED", retryDelayMs: this.#delayMs() || STEP_MS });
    if (this.#delayMs() > waitMs) throw full();
    await new Promise<void>((resolve, reject) => {
      const end = (error?: unknown): void => {
        this.#queue.delete(end);
        clearTimeout(timer);
        signal?.removeEventListener("abort", abort);
        if (error) reject(error);
        else resolve();
      };
      const abort = () => end(signal?.reason);
      const timer = setTimeout(() => end(full()), waitMs + 1);
      signal?.addEventListener("abort", abort);
      this.#queue.add(end);
      this.#serve();
    });
  }

  #serve(): void {
    clearTimeout(this.#timer);
    const step = Math.floor(now() / STEP_MS);
    for (const grant of this.#queue) {
      if (this.#delayMs()) break;
      this.#grantsByStep.set(step, this.#used(step, 1) + 1);
      grant();
    }
    if (this.#queue.size) this.#timer = setTimeout(() => this.#serve(), this.#delayMs());
  }

  #used(lastStep: number, steps: number): number {
    return times(steps, (back) => this.#grantsByStep.get(lastStep - back) ?? 0).reduce((sum, each) => sum + each);
  }

  #delayMs(): number {
    let step = Math.floor(now() / STEP_MS);
    while (this.#used(step, 1) >= this.perMinute / 12 || this.#used(step, 13) >= this.perMinute) step++;
    return Math.max(step * STEP_MS, this.heldUntil, now()) - now();
  }
}

interface Settings {
  callSeconds?: number;
  perMinute?: number;
  capCents?: number;
  timeoutSeconds?: number;
}

export class World {
  /** The prompts that the provider has received. */
  readonly received: string[] = [];
  readonly outcomes: Outcome[] = [];
  /** The length of each attempt in virtual time. */
  readonly seconds: number[] = [];
  readonly failures: FailRunRequest[] = [];
  /** The names of the reported waits, by their numbers. */
  readonly waits = new Map<number, string>();
  readonly warnings: string[] = [];
  readonly limit: Limit;
  chargedCents = 0;
  budgetRequests = 0;
  /** Rejects the requests for a limit or an allowance while it is set. */
  outage: Error | undefined;
  /** Until then, the reservations of other runs fill the budget. */
  reservedUntil = 0;
  replica!: Replica;
  readonly #history: History;

  constructor(private readonly settings: Settings = {}) {
    const { perMinute = Infinity, capCents = 0, timeoutSeconds = 3_600 } = settings;
    const spec = { maxCostMicros: BigInt(capCents * 10_000), timeoutMs: BigInt(timeoutSeconds * 1_000) };
    this.#history = new History(new Store(), create(JobSpecSchema, spec));
    this.limit = new Limit(perMinute);
  }

  get doubts(): number {
    return this.#history.inDoubt.length;
  }

  async call(prompt: unknown, signal?: AbortSignal): Promise<void> {
    this.received.push(String(prompt));
    await pause(this.settings.callSeconds ?? 90, signal);
  }

  async reserveAndCall(run: Run, prompt: unknown): Promise<void> {
    await using reservation = await run.reserve({ usd: 0.1 });
    await this.call(prompt, run.signal);
    reservation.settle({ usd: 0.02 });
  }

  /** Returns a metered `fetch` to the provider. */
  fetch(options?: MeteredFetchOptions): typeof fetch {
    const send: typeof fetch = async (url, init) => {
      const { messages, stream } = JSON.parse(String(init?.body));
      const answered = this.call(messages[0].content, init?.signal ?? undefined);
      if (stream) return streamUntil(answered);
      await answered;
      if (String(url).endsWith("/messages")) {
        return Response.json({ type: "message", content: [], usage: { input_tokens: 1, output_tokens: 200 } });
      }
      return Response.json({ choices: [{ index: 0, message: { content: "" }, finish_reason: "stop" }], usage: USAGE });
    };
    return meteredFetch({ price: PRICE, fetch: send, ...options });
  }

  request(prompt: unknown, options?: MeteredFetchOptions, stream = false): Promise<Response> {
    const body = JSON.stringify({ ...chat(prompt), stream });
    const signal = currentAttempt().cancellation;
    return this.fetch(options)(`${BASE_URL}/chat/completions`, { method: "POST", body, signal });
  }

  async ask(prompt: unknown, options?: MeteredFetchOptions, stream = false): Promise<void> {
    await (await this.request(prompt, options, stream)).text();
  }

  /** Serves attempts and approves their requests, until the occurrence ends or has had `attempts`. */
  async serve(handler: Handler, attempts = 1): Promise<this> {
    while (this.outcomes.length < attempts && !["succeeded", "failed", "held"].includes(this.#history.outcome ?? "")) {
      await runInVirtualTime(this.#attempt(handler));
    }
    return this;
  }

  assertPaidOnce(calls: number, outcomes: Outcome[] = ["succeeded"]): void {
    const { received, chargedCents } = this;
    assert.deepEqual(
      { outcomes: this.outcomes, received: received.length, distinct: new Set(received).size, chargedCents },
      { outcomes, received: calls, distinct: calls, chargedCents: 2 * calls },
    );
  }

  async #attempt(handler: Handler): Promise<void> {
    await sleep(STEP_MS - (now() % STEP_MS)); // so that no test depends on the end of the one before
    const history = this.#history;
    const run = history.startAttempt();
    const connection = new MemoryCluster(history, {}).connect(run, (end) => {
      assert.ok(end.case !== "crash");
      this.outcomes.push(history.endAttempt(end));
      this.seconds.push(Math.floor((now() - history.startedAt) / 1_000));
      this.chargedCents += Number(end.value.spent?.usdMicros ?? 0) / 10_000;
      this.replica.stop();
      if (end.case !== "failRun") return;
      this.failures.push(end.value);
      for (const action of end.value.actions) history.decide(action, true);
    });
    await this.#intercept(connection);
    this.replica = new Replica(connection, { ...silent, warn: (text) => void this.warnings.push(text) });
    serveJobs(this.replica, new Map([[run.job, { handler }]]), 1);
    setTimeout(() => this.replica.abortAll(0), Number(run.remainingMs) + 60_000);
    await this.replica.serve();
    await connection.close();
    // A lost or stuck run has no report.
    if (this.outcomes.length < run.attempt) this.outcomes.push("crashed");
  }

  /** Gives the test helper's connection the waits of a real one, and a limit. */
  async #intercept(connection: Connection): Promise<void> {
    const session = await connection.session();
    const { unary } = connection;
    const { call } = session;
    Object.assign(connection, {
      quietMs: undefined,
      unary: async (method: unknown, request: { name: string; waitMs: bigint }, options: CallOptions) => {
        if (method !== LimitService.method.takeFromLimit) return unary(method as never, request as never);
        if (this.outage) throw this.outage;
        return request.name === "model" ? this.limit.take(Number(request.waitMs), options.signal) : {};
      },
    });
    Object.assign(session, {
      call: async (name: string, request: Partial<ReportCallsRequest>) => {
        if (name === "extendShare" && this.outage) throw this.outage;
        if (name === "extendShare") this.budgetRequests++;
        if (name === "extendShare" && now() < this.reservedUntil) {
          return create(ExtendShareResponseSchema, {
            share: { usdMicros: 0n },
            refusedBy: "month",
            heldByOthers: true,
          });
        }
        for (const each of request.calls ?? []) if (each.kind === CallKind.WAIT) this.waits.set(each.number, each.name);
        if (name === "reportCalls") return {};
        const answer: { outcome?: BeginOutcome } = await call(name as never, request as never);
        if (answer.outcome === BeginOutcome.IN_PROGRESS) await pause(2); // A sidecar waits for the running call.
        return answer;
      },
    });
  }
}

export function chat(prompt: unknown) {
  return { model: "m", max_tokens: 1_000, messages: [{ role: "user" as const, content: String(prompt) }] };
}

function streamUntil(answered: Promise<void>): Response {
  const body = new ReadableStream({
    start(events) {
      const send = (event: object) => events.enqueue(Buffer.from(`data: ${JSON.stringify(event)}\n\n`));
      for (const content of "abc") send({ choices: [{ index: 0, delta: { content } }] });
      const finish = (): void => {
        send({ choices: [{ index: 0, delta: {}, finish_reason: "stop" }] });
        send({ choices: [], usage: USAGE });
        events.enqueue(Buffer.from("data: [DONE]\n\n"));
        events.close();
      };
      answered.then(finish).catch((error) => events.error(error));
    },
  });
  return new Response(body, { headers: { "content-type": "text/event-stream" } });
}

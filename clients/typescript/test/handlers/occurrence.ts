/** An occurrence of a generated handler on the double, with the methods that chaos/handlers/on_call.py needs. */

import { setTimeout as sleep } from "node:timers/promises";
import { deserialize, serialize } from "node:v8";
import { serveJobs } from "../../src/api/wiring.js";
import { RecordState } from "../../src/base/generated/tenure/v1/dedup_pb.js";
import { type ActionRequest, CallNotice, type ReportCallsRequest } from "../../src/base/generated/tenure/v1/job_pb.js";
import { Order } from "../../src/durable/order.js";
import { History } from "../../src/integrations/testing/history.js";
import { MemoryCluster } from "../../src/integrations/testing/memory.js";
import { Store } from "../../src/integrations/testing/store.js";
import type { Session } from "../../src/session/connection/types.js";
import { Replica } from "../../src/session/replica.js";
import { defineFunctions, Interpreter, TICK_MS } from "./interpreter.js";
import { answerRefund } from "./refunds.js";
import { Process, type RefundRecord, Services } from "./services.js";
import { type Case, REFUND_PREFIX } from "./trees.js";
import { runInVirtualTime } from "./virtual-time.js";

const KEY = "generated";
const GRACE_MS = 10_000;
const WRITES = ["saveStep", "beginRecord", "completeRecord", "failRecord"];
const REPORTS = ["completeRun", "failRun"];
const PATH_NOTICES = [CallNotice.SKIPPED, CallNotice.OTHER_ARGUMENTS];
const LOOP_NOTICES: Record<number, string> = {
  [CallNotice.STATE_NOT_RESTORED]: "state",
  [CallNotice.OTHER_PROMPT]: "prompt",
};
const STATES: Record<string, string> = { succeeded: "succeeded", failed: "failed", retrying: "failed" };
const silent = { info() {}, warn() {}, error() {} };
const expectInOrder = Order.prototype.expect;

export class Occurrence {
  readonly #history = new History(new Store(), undefined, { idempotencyKey: KEY });
  readonly #services: Services;
  #requests: ActionRequest[] = [];
  readonly #notices = new Set<CallNotice>();
  #error = "";

  constructor(plan: Case) {
    this.#services = new Services(plan);
    defineFunctions(plan);
  }

  async advance(): Promise<object> {
    await runInVirtualTime(this.#attempt());
    const { outcome, run, inDoubt, effects } = this.#history;
    const isRetried = outcome === "retrying" && ++this.#services.failures < this.#services.plan.attempts_max;
    return {
      state: isRetried ? "continues" : (STATES[outcome ?? ""] ?? "continues"),
      attempt: run.attempt,
      doubts: (outcome === "held" ? inDoubt : []).map(({ key, name, detail, placement, error }) => {
        return {
          key,
          function: name,
          shown: detail,
          hold: placement?.standsFor ? error || "the attempt has left its path" : "",
          stands_for: `${placement?.standsFor} ${effects.find((each) => each.key === placement?.standsFor)?.attempt ?? 0}`,
        };
      }),
      requests: this.#requests.map((each) => ({ key: each.key, function: each.function, shown: each.arguments })),
      has_effects_not_done: this.#hasEffectsNotDone(),
      has_notice: PATH_NOTICES.some((each) => this.#notices.has(each)),
      loop_notices: [...this.#notices].flatMap((each) => LOOP_NOTICES[each] ?? []),
      error: this.#error,
      events: this.#services.events.filter((each) => each.attempt === run.attempt),
    };
  }

  settle(key: string, receipt: string | null): void {
    const { store, inDoubt } = this.#history;
    for (const record of inDoubt.filter((each) => each.key === key)) {
      if (receipt === null) store.resolve(record, RecordState.RETRYABLE);
      else store.resolve(record, RecordState.COMPLETED, { result: Buffer.from(JSON.stringify(receipt)) });
    }
  }

  accept(key: string, newPath: boolean): void {
    const { store, inDoubt } = this.#history;
    for (const record of inDoubt) if (record.key === key) store.resolve(record, RecordState.RETRYABLE, { newPath });
  }

  allow(key: string): void {
    const { store, inDoubt } = this.#history;
    const error = "the calls are separate";
    for (const record of inDoubt) if (record.key === key) store.resolve(record, RecordState.FAILED, { error });
  }

  decide(key: string, approved: boolean): void {
    for (const request of this.#requests) if (request.key === key) this.#history.decide(request, approved);
  }

  evict(): boolean {
    const { store } = this.#history;
    const { steps, pages } = store.of(KEY);
    const hasSteps = steps.size + pages.size > 0;
    if (hasSteps) store.evictSteps(KEY);
    return hasSteps;
  }

  retry(loss: number | null): string | undefined {
    const { store } = this.#history;
    const { steps } = store.of(KEY);
    this.#history.retry();
    this.#services.failures = 0;
    if (loss === 0 && this.evict()) return "evicted";
    const first = loss && [...steps.keys()][(loss - 1) % steps.size];
    if (!first) return undefined;
    store.dropSteps(KEY, first);
    return "dropped";
  }

  /** Returns the state between two attempts, with which a process of another release can continue. */
  save(): string {
    const { store, run } = this.#history;
    const state = { run, progress: store.of(KEY), revision: this.#takeRevision(), services: this.#services };
    return serialize(state).toString("base64");
  }

  load(saved: string): void {
    const { run, progress, revision, services } = deserialize(Buffer.from(saved, "base64"));
    const { store } = this.#history;
    this.#history.run = run;
    store.lastToken = run.token;
    Object.assign(store.of(KEY), progress);
    Object.assign(this.#services, services);
    while (this.#takeRevision() < revision);
  }

  /** The store keeps its revision private, but gives the next one to a first checkpoint. */
  #takeRevision(): bigint {
    const copy = { ...this.#history.run, checkpointRevision: 0n };
    this.#history.store.saveCheckpoint(copy, copy.checkpoint);
    return copy.checkpointRevision;
  }

  #hasEffectsNotDone(): boolean {
    const { effects, run } = this.#history;
    const isUnused = run.decisions.some((each) => each.approved && effects.every(({ key }) => key !== each.effect));
    return isUnused || effects.some((each) => each.state === RecordState.RETRYABLE && !each.placement?.wholePath);
  }

  async #attempt(): Promise<void> {
    const history = this.#history;
    const cluster = new MemoryCluster(history);
    const run = history.startAttempt();
    const connection = cluster.connect(run, (end) => {
      history.store.loseOwner(KEY);
      const outcome = history.endAttempt(end);
      this.#requests = outcome === "asked" && end.case === "failRun" ? end.value.actions : [];
      this.#error = end.case === "failRun" ? end.value.error : "";
      if (end.case === "crash") replica.abortAll(0);
      else replica.stop();
    });
    Object.assign(connection, { isStrict: true }); // for released clients before 0.10.0
    const { has_waits } = this.#services.plan;
    // Without waits, each timer of replay expires at once, as in chaos/handlers/waits.py.
    if (!has_waits) Object.assign(connection, { quietMs: 0 });
    Order.prototype.expect = has_waits ? expectInOrder : () => {};
    const process = new Process(this.#services, run.attempt, cluster.crash, () => replica.handOver());
    const handler = () => new Interpreter(process).handle(connection);
    const replica = new Replica(connection, silent);
    serveJobs(replica, new Map([[run.job, { handler }]]), 1);
    this.#notices.clear();
    this.#intercept(await connection.session(), process);
    await replica.serve(GRACE_MS);
    await connection.close();
  }

  /** Adds kills and delays to the operations of a session, and reads the notices that it reports. */
  #intercept(session: Session, process: Process): void {
    const call = session.call as (name: string, request: object) => Promise<unknown>;
    const intercepted = async (name: string, request: { key?: string } & Partial<ReportCallsRequest>) => {
      for (const { notice } of request.calls ?? []) this.#notices.add(notice);
      if (WRITES.includes(name) || REPORTS.includes(name)) await process.passMoment();
      const response = request.key?.startsWith(REFUND_PREFIX)
        ? answerRefund(this.#services.refunds, name, request as RefundRecord)
        : await call(name, request);
      if (WRITES.includes(name)) await process.passMoment();
      if (request.key && process.countTicks(request.key) > 1) await sleep(TICK_MS / 2);
      return response;
    };
    Object.assign(session, { call: intercepted });
  }
}

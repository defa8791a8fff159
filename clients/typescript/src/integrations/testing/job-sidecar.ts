/** The sidecar of `fakeJobs`. Each call of the API is answered by the method of its name. */

import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";
import { create, type DescMethod, equals } from "@bufbuild/protobuf";
import { InvalidArgument, NotFound, RecordMismatch, TenureError } from "../../base/errors.js";
import type { DecideApprovalRequest } from "../../base/generated/tenure/v1/approval_pb.js";
import type { SetBudgetRequest } from "../../base/generated/tenure/v1/budget_pb.js";
import * as pb from "../../base/generated/tenure/v1/job_pb.js";
import type { CallOptions, Connection } from "../../session/connection/types.js";
import { Budget, sum } from "./budget.js";
import { checkName, checkSize, checkSpec, withDefaults } from "./definitions.js";
import { History } from "./history.js";
import { checkCanRun, checkCanTrigger, unsupported } from "./options.js";
import { FEATURE_LEVEL, Store } from "./store.js";
import { Triggered } from "./triggered.js";

/** The test's handlers. */
export interface Workers {
  /** Returns the jobs that have a handler under their own name, each with its definition from `agent.job`, if any. */
  jobs(): Map<string, pb.JobSpec | undefined>;
  /** Returns the function that runs an occurrence to its outcome. Throws if the job has no handler. */
  find(job: string): (triggered: Triggered) => Promise<Partial<pb.Occurrence>>;
}

type Stored = { spec: pb.JobSpec; revision: bigint };

const { PENDING, RUNNING, SUCCEEDED, CANCELLED } = pb.OccurrenceState;
const NO_SCHEDULES = "schedules never fire in fakeJobs, so nextDue and scheduleText are empty. Use triggerJob";
/** An occurrence in memory keeps these from its trigger, whereas a sidecar would apply an edit. */
const FIXED = ["retry", "timeoutMs", "interruptGraceMs", "maxCostMicros", "maxTokens"] as const;

const isRunning = ({ occurrence }: Triggered) => occurrence.state === RUNNING;

const STRING_OR_NUMBER = /"(?:[^"\\]|\\.)*"|(-?)(\d+)(?:\.(\d+))?(?:[eE]([-+]?\d+))?/g;

/** Returns a JSON string that has a number's exact value, such as "15e-1" for 1.50, and that no other string equals. */
function quoteExactly(token: string, sign = "", whole = "", fraction = "", exponent = "0"): string {
  if (!whole) return `"text ${token.slice(1)}`;
  const digits = (whole + fraction).replace(/^0+/, "");
  const significant = digits.replace(/(?<!0)0+$/, "");
  const power = BigInt(exponent) + BigInt(digits.length - significant.length - fraction.length);
  return significant ? `"${sign}${significant}e${power}"` : '"0"';
}

/** Returns a form that ignores the spacing, the order of keys and the spelling of numbers in JSON. */
function comparable(payload?: Uint8Array): unknown {
  try {
    const text = new TextDecoder("utf-8", { fatal: true }).decode(payload);
    const value = JSON.parse(text);
    const isParsed = value !== null && ["object", "number"].includes(typeof value);
    return isParsed ? JSON.parse(text.replace(STRING_OR_NUMBER, quoteExactly)) : payload;
  } catch {
    return payload;
  }
}

function explain({ resultType, reason, error }: pb.Occurrence): string {
  if (resultType !== pb.ResultType.NOT_KEPT) return error || reason || "it has not ended";
  return `succeeded: its result was not kept (${reason.replace("result_not_kept: ", "")})`;
}

function warningsOf({ schedule, enabled }: pb.JobSpec): string[] {
  return enabled && schedule?.kind.case !== "manual" ? [NO_SCHEDULES] : [];
}

function noSuchJob(name: string): NotFound {
  const message = `fakeJobs has no handler for job ${name}, or no such job. Define it with applyJob`;
  return new NotFound(message, { reason: "JOB_NOT_FOUND" });
}

export class JobSidecar {
  /** True once the test has listed approval requests. */
  hasApprover = false;
  isDisposed = false;
  readonly #store = new Store();
  /** The applied jobs. A deleted one has no value, which hides its definition in code. */
  readonly #applied = new Map<string, Stored | undefined>();
  readonly #budgets = new Map<string, Budget>();
  #triggered: Triggered[] = [];
  #sequence = 0n;

  constructor(private readonly workers: Workers) {}

  connect(): Connection {
    const unary = async ({ localName, input, output }: DescMethod, request: never, options: CallOptions = {}) => {
      const answer = Reflect.get(this, localName) as (request: unknown, options: CallOptions) => never;
      return create(output, structuredClone(await answer.call(this, create(input, request), options)));
    };
    const session = {
      call: (name: "applyJobs", request: never, options?: CallOptions) =>
        unary(pb.JobService.method[name], request, options),
    };
    return { tenant: "default", settings: { timeoutMs: 10_000 }, unary, session: async () => session } as never;
  }

  /**
   * Starts every attempt that can start. A group runs one occurrence at a time. So does the rest of an applied job,
   * started ones first.
   */
  dispatch(): void {
    const active = this.#triggered.filter((each) => each.isActive);
    const busy = new Set(
      active.filter((each) => isRunning(each) && !each.occurrence.group).map((each) => each.occurrence.job),
    );
    active.sort((a, b) => Number(a.occurrence.state === PENDING) - Number(b.occurrence.state === PENDING));
    for (const each of active) {
      const { job, group } = each.occurrence;
      const applied = this.#applied.get(job);
      if (each.isApplied && (!applied || this.isDisposed)) continue;
      if (group ? this.#queueOf(job, group)[0] !== each : each.isApplied && busy.has(job)) continue;
      if (!group) busy.add(job);
      const { spec } = applied ?? each.history;
      each.tryStart(spec, this.#budgets.get(spec.budget ?? ""));
    }
  }

  #queueOf(job: string, group: string): Triggered[] {
    const ofGroup = this.#occurrencesOf(job).filter((each) => each.occurrence.group === group);
    return ofGroup.filter((each) => each.isUnfinished || each.occurrence.held);
  }

  #job(name: string): Stored | undefined {
    if (this.#applied.has(name)) return this.#applied.get(name);
    const spec = this.workers.jobs().get(name);
    return spec && { spec: withDefaults(spec), revision: 1n };
  }

  #occurrencesOf(job: string): Triggered[] {
    return this.#triggered.filter((each) => each.occurrence.job === job);
  }

  applyJobs({ jobs }: pb.ApplyJobsRequest) {
    const { name, spec: given, expectedRevision } = jobs[0] as (typeof jobs)[0] & { spec: pb.JobSpec };
    const known = this.#job(name);
    const spec = withDefaults({ ...given, enabled: given.enabled ?? known?.spec.enabled });
    checkName(name);
    checkSpec(spec);
    let revision = known?.revision ?? 0n;
    const isChanged = !known || !equals(pb.JobSpecSchema, known.spec, spec);
    if (isChanged && (expectedRevision ?? revision) !== revision) {
      throw new TenureError(`job ${name} has revision ${revision}`, {
        reason: "JOB_REVISION_MISMATCH",
        facts: { job: name },
      });
    }
    const changesRuns = known && FIXED.some((field) => !isDeepStrictEqual(known.spec[field], spec[field]));
    if (changesRuns && this.#occurrencesOf(name).some((each) => each.isUnfinished)) {
      throw unsupported("changing the attempts, time limits or caps of an unfinished occurrence");
    }
    if (isChanged) revision++;
    this.#applied.set(name, { spec, revision });
    this.dispatch();
    return { jobs: [{ name, revision, warnings: warningsOf(spec) }] };
  }

  getJob({ name }: { name: string }) {
    const stored = this.#job(name);
    if (!stored) throw noSuchJob(name);
    const unfinished = this.#occurrencesOf(name).filter((each) => each.isUnfinished);
    const running = unfinished.filter(isRunning).length;
    const costs = this.#occurrencesOf(name).map((each) => each.occurrence.cost as pb.Cost);
    const cost = { total: { usdMicros: sum(costs, "usdMicros"), tokens: sum(costs, "tokens") } };
    const pending = unfinished.length - running;
    return { job: { name, ...stored, running, pending, cost, warnings: warningsOf(stored.spec) } };
  }

  /** Like the other lists, this ignores the filters that the client applies again. */
  listJobs() {
    const names = [...new Set([...this.#applied.keys(), ...this.workers.jobs().keys()])].sort();
    return { jobs: names.filter((name) => this.#job(name)).map((name) => this.getJob({ name }).job) };
  }

  deleteJob({ name, erase }: pb.DeleteJobRequest): void {
    checkName(name);
    const own = this.#occurrencesOf(name);
    if (!this.#job(name) && !(erase && own.length)) throw noSuchJob(name);
    if (own.some(isRunning)) {
      if (!erase) throw unsupported("deleting a job while it runs");
      throw new TenureError(`job ${name} has an active run: cancel it first`, { reason: "RUN_ACTIVE" });
    }
    if (erase && own.some((each) => each.occurrence.held || each.history.inDoubt.length)) {
      throw new TenureError(`job ${name} has a held occurrence or an effect in doubt`, { reason: "JOB_IN_DOUBT" });
    }
    this.#applied.set(name, undefined);
    // The newest goes first, or its group would start it.
    for (const each of own.toReversed())
      if (each.isUnfinished) each.update({ state: CANCELLED, reason: "job_deleted" });
    if (!erase) return;
    for (const each of own) this.#store.erase(each.history.run.idempotencyKey);
    this.#triggered = this.#triggered.filter((each) => !own.includes(each));
  }

  getStatus() {
    return { featureLevel: { level: FEATURE_LEVEL } };
  }

  triggerJobOnce({ name, key, payload, group }: pb.TriggerJobOnceRequest) {
    if (!key.trim() || Buffer.byteLength(key) > 512) {
      throw new InvalidArgument("key must have 1 to 512 bytes, not only white space", { reason: "KEY_INVALID" });
    }
    const first = this.#occurrencesOf(name).find((each) => each.trigger.key === key);
    if (first && !isDeepStrictEqual(comparable(first.trigger.payload), comparable(payload))) {
      const message =
        `job ${name} was already triggered with the key '${key}' and another payload, so nothing was started. ` +
        "If this is new work, use a new key. If it is the same work, send the same payload as the first time";
      throw new RecordMismatch(message, { reason: "RECORD_MISMATCH", facts: { key, job: name } });
    }
    return first ? { occurrence: first.occurrence, repeated: true } : this.triggerJob({ name, key, payload, group });
  }

  triggerJob({ name: job, key, payload, group }: { name: string; key?: string; payload?: Uint8Array; group: string }) {
    const applied = this.#applied.get(job);
    const inCode = this.workers.jobs();
    if (!applied && (this.#applied.has(job) || !inCode.has(job))) throw noSuchJob(job);
    const run = this.workers.find(job);
    const spec = applied?.spec ?? inCode.get(job) ?? create(pb.JobSpecSchema);
    const earlier = this.#occurrencesOf(job);
    checkCanRun(spec);
    checkCanTrigger(
      spec,
      earlier.map((each) => each.history),
    );
    if (applied && payload) checkSize("payload", payload, 65_536);
    // A count of 100 or more keeps every trigger for a day.
    const wouldTrim = earlier.length === spec.historyCount && spec.historyCount < 100;
    if (applied && wouldTrim) throw unsupported("more occurrences than historyCount");

    const fields = { job, dueWallMs: BigInt(Date.now()), sequence: ++this.#sequence, payload: payload ?? spec.payload };
    const queue = this.#queueOf(job, group);
    const isBusy = !!group || (!!applied && queue.some((each) => each.isActive));
    const isFollowUp = key === undefined && !payload && isBusy;
    const candidates = group ? queue.slice(-1) : queue;
    const waiting = candidates.find((each) => each.trigger.isFollowUp && each.occurrence.state === PENDING);
    if (isFollowUp && waiting) return { occurrence: waiting.occurrence };
    const history = new History(this.#store, spec, { ...fields, group, mayOverlap: !!group });
    const added = new Triggered(history, { key, payload, isFollowUp }, !!applied, this);
    this.#triggered.push(added);
    added.ended = Promise.race([added.ended, run(added).then((outcome) => added.update(outcome))]);
    return { occurrence: added.occurrence };
  }

  #find({ job, key, sequence }: { job: string; key?: string; sequence: bigint }): Triggered {
    const found = this.#occurrencesOf(job).find((each) =>
      key === undefined ? each.occurrence.sequence === sequence : each.trigger.key === key,
    );
    if (found) return found;
    const reason = key === undefined ? "OCCURRENCE_NOT_FOUND" : "RECORD_NOT_FOUND";
    throw new NotFound(`job ${job} has no such trigger`, { reason });
  }

  async getOccurrence(request: pb.GetOccurrenceRequest, { signal }: CallOptions) {
    const { job, dueWallMs, sequence } = request;
    const isKept = this.#triggered.some((each) => each.occurrence.sequence === sequence);
    if (sequence && sequence <= this.#sequence && !isKept) {
      return { occurrence: { job, dueWallMs, sequence }, explanation: "it is not in the history" };
    }
    const { occurrence, history, ended } = this.#find(request);
    const timer = new AbortController();
    const stop = signal ? AbortSignal.any([signal, timer.signal]) : timer.signal;
    const waitMs = Number(request.waitMs);
    await Promise.race([ended, sleep(waitMs, undefined, { signal: stop })]).finally(() => timer.abort());
    const checkpoint = occurrence.state === SUCCEEDED ? new Uint8Array() : history.run.checkpoint;
    return { occurrence, checkpoint, explanation: explain(occurrence) };
  }

  listOccurrences({ heldOnly, group }: pb.ListOccurrencesRequest) {
    const all = this.#triggered.map((each) => each.occurrence);
    const found = all.filter((each) => (each.held || !heldOnly) && (!group || each.group === group));
    return { occurrences: found.reverse().sort((a, b) => Number(a.job > b.job) - Number(a.job < b.job)) };
  }

  interruptRun(request: pb.InterruptRunRequest) {
    const found = this.#find(request);
    found.cancel();
    return { occurrence: found.occurrence };
  }

  /** Answers only wakes. */
  retryOccurrence(request: pb.RetryOccurrenceRequest) {
    const found = this.#find(request);
    if (!request.dryRun) found.wake();
    return { occurrence: found.occurrence };
  }

  listApprovals() {
    this.hasApprover = true;
    return { approvals: this.#triggered.flatMap((each) => each.approvals) };
  }

  decideApproval({ approvalId, decision, actor, reason }: DecideApprovalRequest): void {
    const asker = this.#triggered.find((each) => each.requests.has(approvalId));
    const action = asker?.requests.get(approvalId);
    if (!asker || !action)
      throw new NotFound(`there is no open request ${approvalId}`, { reason: "APPROVAL_NOT_FOUND" });
    asker.history.decide(action, decision === pb.Decision.APPROVE, { actor, reason });
    asker.requests.delete(approvalId);
    asker.update();
  }

  listBudgets() {
    return {
      budgets: [...this.#budgets].map(([name, each]) => ({
        tenant: "default",
        name,
        spec: each.spec,
        uses: each.uses(),
      })),
    };
  }

  setBudget({ name: given, spec }: SetBudgetRequest): void {
    const name = given.normalize();
    checkName(name);
    const known = this.#budgets.get(name);
    if (spec) {
      this.#budgets.set(name, Object.assign(known ?? new Budget(spec), { spec }));
      this.dispatch();
    } else if (!known) {
      throw new NotFound(`there is no budget ${name}`, { reason: "BUDGET_NOT_FOUND" });
    } else if (this.listJobs().jobs.some((job) => job.spec.budget === name)) {
      throw new TenureError(`a job names budget ${name}: change or delete it first`, { reason: "BUDGET_IN_USE" });
    } else {
      this.#budgets.delete(name);
    }
  }
}

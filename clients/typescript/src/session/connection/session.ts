/** The main thread's side of a session. A thread of its own keeps the session alive, also while this one is blocked. */

import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { MessageChannel, type MessagePort, Worker } from "node:worker_threads";
import type { MessageInitShape } from "@bufbuild/protobuf";
import { now } from "../../base/clock.js";
import { AgentClosed, Indefinite, SessionLost, TenureError } from "../../base/errors.js";
import { BeginOutcome } from "../../base/generated/tenure/v1/dedup_pb.js";
import type { Run } from "../../base/generated/tenure/v1/job_pb.js";
import { OperationSchema } from "../../base/generated/tenure/v1/session_pb.js";
import type { Logger } from "../../base/log.js";
import { shareListener } from "../../base/signals.js";
import { Begins } from "./begins.js";
import { type Failure, isReadOnly, notConnected, toError } from "./failures.js";
import { CALL_CLASSES } from "./generated/classes.js";
import { Listeners } from "./listeners.js";
import type { FromThread, ThreadData, ToThread } from "./messages.js";
import type { Settings } from "./options.js";
import { encodeRequest, PENDING_MAX, persist, timeoutOf } from "./requests.js";
import { StrayLeases, Withdrawals } from "./strays.js";
import type {
  CallOptions,
  LateOutcome,
  OperationName,
  OperationRequest,
  OperationResponse,
  Session,
  SessionEvent,
  Work,
} from "./types.js";
import { takeBaton } from "./waiting-runs.js";

/** The fraction of the elapsed time by which this clock may differ from the cluster's. */
const DRIFT = 0.01;
const SAVES_WAIT_MS = 2_000;
const SAVES_CHECK_MS = 10;
/** The end of the session undoes these operations, so their outcome is not in doubt. */
const ENDS_WITH_SESSION = ["acquireLease", "releaseLease", "beginRecord", "closeSession"];

interface Caller {
  resolve(value: unknown): void;
  reject(reason: unknown): void;
  /** The operation's name, or "open" for a caller that waits for the session itself. */
  readonly name: OperationName | "open";
  readonly lease?: string;
}

export interface SessionHost {
  readonly settings: Settings;
  readonly log: Logger;
  /** The index of the address that last carried a session. */
  readonly addressIndex: number | undefined;
  readonly work: ReadonlyMap<string, Work>;
  attached(addressIndex: number): void;
  reportLate(outcome: LateOutcome): void;
  sendLate(): void;
  /** Closes a session in the cluster. With `expired`, its terms do not count as shut down. Never rejects. */
  retire(sessionId: string, expired: boolean): Promise<void>;
}

export class ThreadSession implements Session {
  id = "";
  private readonly ending = new AbortController();
  readonly signal: AbortSignal = this.ending.signal;
  private readonly safeUntil = new BigInt64Array(new SharedArrayBuffer(8));
  private readonly thread: Worker;
  private readonly port: MessagePort;
  private readonly callers = new Map<number, Caller>();
  /** The number of callers that wait for each lease. */
  private readonly acquiring = new Map<string, number>();
  private readonly withdrawals = new Withdrawals();
  private readonly unsent: ToThread[] = [];
  private readonly listeners: Listeners;
  private readonly leases = new StrayLeases(
    (name) => this.acquiring.has(name),
    (name, token) => void this.undo("releaseLease", { name, token }),
  );
  private readonly batons = new WeakMap<Run, Int32Array>();
  private lastCall = 0;
  problem: Failure | undefined;
  private readonly begins = new Begins();
  /** The tightest known bound on cluster time: it was at most `clusterMs` at the local time `sentAt`. */
  private clockBound: { sentAt: number; clusterMs: bigint } | undefined;
  private closing: Promise<void> | undefined;

  constructor(private readonly host: SessionHost) {
    shareListener(this.signal);
    this.listeners = new Listeners(host.log);
    const { port1, port2: port } = new MessageChannel();
    const { settings, addressIndex = 0 } = host;
    const hasHadSession = host.addressIndex !== undefined;
    const workerData: ThreadData = { settings, port, safeUntil: this.safeUntil, addressIndex, hasHadSession };
    // The program's flags and loaders are not meant for this thread, and some of them keep it from starting.
    this.thread = new Worker(join(__dirname, "thread.js"), { workerData, transferList: [port], execArgv: [] });
    this.thread.on("error", (error) => this.crashed(error));
    this.thread.once("exit", (code) => this.crashed(new Error(`it exited with status ${code}`)));
    this.thread.unref();
    this.port = port1.on("message", (message: FromThread) => this.receive(message));
    this.port.unref();
    for (const [name, work] of host.work) this.watch(name, work);
  }

  watch(name: string, work: Work | undefined): void {
    this.send({ type: "watch", name, work }, { mayWait: work?.kind !== "jobs" && !work?.term });
  }

  /** Waits until the session is open. */
  async opened(options: CallOptions): Promise<void> {
    options.signal?.throwIfAborted();
    if (this.id) return;
    const timeoutMs = timeoutOf(options, this.host.settings);
    const call = ++this.lastCall;
    const giveUp = () => this.takeCaller(call)?.reject(notConnected(`no sidecar within ${timeoutMs} ms`, this.problem));
    // After a blocked loop, timers run before the thread's messages are read.
    const timer = setTimeout(() => setImmediate(giveUp), timeoutMs);
    await this.waitForAnswer(call, { name: "open" }, options.signal).finally(() => clearTimeout(timer));
  }

  remainingMs(): number {
    if (!this.id || this.signal.aborted) return 0;
    const remaining = Number(Atomics.load(this.safeUntil, 0)) - now();
    if (remaining > 0) return remaining;
    this.end(lost(`session ${this.id} has ended: it could not be renewed in time`), { retire: true });
    return 0;
  }

  /** Whether the stream can send a call about a budget right now. */
  get takesBudgets(): boolean {
    return !this.problem && this.callers.size < PENDING_MAX && this.remainingMs() > 0;
  }

  localTime(clusterMs: bigint): number {
    const { clockBound } = this;
    if (!clockBound) return Number.NEGATIVE_INFINITY;
    const driftMs = (now() - clockBound.sentAt) * DRIFT;
    return clockBound.sentAt + Number(clusterMs - clockBound.clusterMs) - driftMs;
  }

  async call<N extends OperationName>(name: N, request: OperationRequest<N>, options: CallOptions = {}) {
    options.signal?.throwIfAborted();
    if (!this.remainingMs()) throw this.signal.reason;
    const init = { body: { case: name, value: request } } as MessageInitShape<typeof OperationSchema>;
    const operation = encodeRequest(name, OperationSchema, init);

    // The cluster returns names in NFC, so leases are tracked in that form.
    const { name: lease = "", token } = request as { name?: string; token?: bigint };
    if (name === "releaseLease") this.leases.disown(lease.normalize("NFC"), token);
    const timeoutMs = timeoutOf(options, this.host.settings);
    const call = ++this.lastCall;
    const { term } = options;
    this.send({ type: "call", call, operation, timeoutMs, expiresAt: now() + timeoutMs, term }, { mayWait: !!term });
    const caller = { name, lease: name === "acquireLease" ? lease.normalize("NFC") : undefined };

    // Track the records whose work may never start. With `lostSessionId`, a record is that of an earlier session.
    const record = request as { key: string; attempt?: number; lostSessionId?: string };
    if (options.startsWork) this.begins.sent(call, record.key);
    const response = await this.waitForAnswer(call, caller, options.signal);
    const endsRecord = name === "completeRecord" || name === "failRecord";
    if (endsRecord && !record.lostSessionId) this.begins.ended(record);
    return response as OperationResponse<N>;
  }

  takeRun(run: Run): boolean {
    const baton = this.batons.get(run);
    return !baton || takeBaton(baton);
  }

  reportLate(outcome: LateOutcome): void {
    this.host.reportLate(outcome);
  }

  subscribe(listener: (event: SessionEvent) => void, name?: string): () => void {
    return this.listeners.add(listener, name);
  }

  withdrawal(lease: string): Promise<boolean> | undefined {
    return this.withdrawals.find(lease);
  }

  async close({ releases = true } = {}): Promise<void> {
    // The close is a unary call, so it would pass the open saves, and the endings that wait for them.
    const isOpen = (...classes: unknown[]) =>
      [...this.callers.values()].some(({ name }) => classes.includes(CALL_CLASSES[name]));
    const giveUpAt = releases && isOpen("save") ? now() + SAVES_WAIT_MS : 0;
    while (now() < giveUpAt && !this.problem && isOpen("save", "ending")) await sleep(SAVES_CHECK_MS);
    this.end(new AgentClosed("the agent has closed its session", { reason: "CLIENT_CLOSED" }), { retire: releases });
    return this.closing;
  }

  /**
   * With `mayWait`, the message joins those that follow in this tick. That saves waking the thread for each campaign,
   * and lets one command withdraw all waits. Other messages go at once, because the loop may be blocked next.
   */
  private send(message: ToThread, { mayWait = false } = {}): void {
    const isFirst = this.unsent.push(message) === 1;
    if (!mayWait) this.flush();
    else if (isFirst) process.nextTick(() => this.flush());
  }

  private flush(): void {
    if (this.unsent.length) this.port.postMessage(this.unsent.splice(0));
  }

  /** Registers a caller. The process stays alive for as long as there is one. */
  private waitForAnswer(
    call: number,
    { name, lease }: Pick<Caller, "name" | "lease">,
    signal: AbortSignal | undefined,
  ): Promise<unknown> {
    const abort = () => {
      this.send({ type: "abandon", call }, { mayWait: !!lease });
      this.rejectCaller(call, signal?.reason);
    };
    signal?.addEventListener("abort", abort);
    this.port.ref();
    this.countAcquires(lease, 1);
    const answer = new Promise((resolve, reject) => this.callers.set(call, { name, lease, resolve, reject }));
    return answer.finally(() => signal?.removeEventListener("abort", abort));
  }

  /** Removes and returns a call's caller, if it still waits. */
  private takeCaller(call: number): Caller | undefined {
    const caller = this.callers.get(call);
    this.callers.delete(call);
    this.countAcquires(caller?.lease, -1);
    if (!this.callers.size) this.port.unref();
    return caller;
  }

  private rejectCaller(call: number, reason: unknown): void {
    const caller = this.takeCaller(call);
    caller?.reject(reason);
    if (!caller?.lease) return;
    this.withdrawals.expect(call, caller.lease);
    this.leases.sweep(caller.lease);
  }

  private countAcquires(lease: string | undefined, change: number): void {
    if (lease === undefined) return;
    const count = (this.acquiring.get(lease) ?? 0) + change;
    if (count) this.acquiring.set(lease, count);
    else this.acquiring.delete(lease);
  }

  private receive(message: FromThread): void {
    if (this.signal.aborted) return;
    switch (message.type) {
      case "attached":
        this.id = message.sessionId;
        this.problem = undefined;
        this.host.attached(message.addressIndex);
        for (const [call, { name }] of this.callers) if (name === "open") this.takeCaller(call)?.resolve(undefined);
        break;
      case "ping":
        this.send({ type: "pong" });
        break;
      case "detached":
        this.problem = message.failure;
        break;
      case "clock":
        if (message.sentAt >= this.localTime(message.clusterMs)) this.clockBound = message;
        break;
      case "event":
        this.dispatch(message);
        break;
      case "result":
        this.deliver(message);
        this.withdrawals.receive(message);
        break;
      case "failure":
        // Only a definite failure shows that the call has begun no record.
        if (!["Indefinite", "SessionLost"].includes(message.failure.kind)) this.begins.forget(message.call);
        if (this.callers.has(message.call)) this.rejectCaller(message.call, toError(message.failure));
        this.withdrawals.receive(message);
        break;
      case "log":
        this.host.log[message.level](message.message);
        break;
      case "ended":
        this.end(toError(message.failure), { retire: message.needsClosing }, message.unsent);
    }
  }

  private dispatch({ event, baton }: FromThread & { type: "event" }): void {
    if (baton && event.case === "runAssigned" && event.value.run) this.batons.set(event.value.run, baton);
    this.leases.observe(event);
    this.listeners.dispatch(event);
  }

  /** Gives a result to its caller. If that has left, undoes the lease or the record that the call has obtained. */
  private deliver({ call, outcome, lease = "" }: FromThread & { type: "result" }): void {
    const caller = this.takeCaller(call);
    caller?.resolve(outcome.value);
    this.begins.answered(call, outcome, caller !== undefined);
    if (outcome.case === "acquireLease") {
      if (caller) this.leases.own(lease.normalize("NFC"), outcome.value.token);
      // This releases the lease unless it has an owner.
      this.leases.add(lease.normalize("NFC"), outcome.value.token);
    } else if (outcome.case === "beginRecord" && !caller && outcome.value.outcome === BeginOutcome.NEW) {
      const { key, attempt, placement } = outcome.value.record ?? {};
      // A record with `standsFor` was begun only to ask an operator. Making it retryable would pass for their consent.
      const end = placement?.standsFor ? { inDoubt: true } : { retryable: true };
      const request = { key, attempt, ...end, error: "the caller left before the work began" };
      void this.undo("failRecord", request).then(() => this.begins.forget(call));
    }
  }

  /** Repeats a call until the sidecar has answered it or the session has ended. */
  private async undo<N extends "releaseLease" | "failRecord">(name: N, request: OperationRequest<N>): Promise<void> {
    await persist(this, () => this.call(name, request)).catch(() => {});
  }

  private crashed(cause: NodeJS.ErrnoException): void {
    const remedy = cause.code === "MODULE_NOT_FOUND" ? '; tell your bundler to leave "tenure" external' : "";
    const message = `the session's thread failed: ${cause.message}${remedy}`;
    // A thread that cannot even open its session would fail again, so that error invites no retry.
    const ErrorClass = this.id ? SessionLost : TenureError;
    this.end(new ErrorClass(message, { reason: "CLIENT_FAILED", cause }), { retire: true });
  }

  /** Stops the session's work, and only then lets the cluster release what the session holds. */
  private end(error: TenureError, { retire }: { retire: boolean }, unsent?: Set<number>): void {
    if (this.closing) return;
    const closed = error instanceof AgentClosed;
    // This block is deferred, so that `ending.abort` below stops the holders of leases and runs first.
    this.closing = Promise.resolve().then(async () => {
      // Without a sidecar, `close` does not wait for one. The session then expires.
      const isLeftToExpire = closed && this.problem !== undefined;
      const retiring = retire && this.id && !isLeftToExpire ? this.host.retire(this.id, !closed) : undefined;
      if (closed) await retiring;
      await this.thread.terminate();
    });

    this.ending.abort(error);
    this.rejectCallers(error, unsent);
    this.withdrawals.end();
    this.port.close();

    const isLost = this.id && !closed;
    if (!isLost) return;
    this.host.log.warn(`${error.message}; its leases and runs are lost`);
    this.reportNeverStarted();
    this.host.sendLate();
  }

  private rejectCallers(error: TenureError, unsent?: Set<number>): void {
    for (const [call, { name, reject }] of this.callers) {
      const hasNoEffect = name === "open" || unsent?.has(call) || isReadOnly(name) || ENDS_WITH_SESSION.includes(name);
      const message = `the session ended before the answer to ${name} came; it may have happened`;
      reject(hasNoEffect ? error : new Indefinite(message, { reason: "SESSION_NOT_FOUND", cause: error }));
    }
    this.callers.clear();
  }

  /** Frees the keys whose work has not begun, so that the loss of the session does not leave them in doubt. */
  private reportNeverStarted(): void {
    for (const key of this.begins.listNeverStarted()) {
      const request = {
        key,
        retryable: true,
        error: "its session ended before the work began",
        lostSessionId: this.id,
      };
      this.reportLate({ label: JSON.stringify(key), send: (session) => session.call("failRecord", request) });
    }
  }
}

const lost = (message: string): SessionLost => new SessionLost(message, { reason: "SESSION_NOT_FOUND" });

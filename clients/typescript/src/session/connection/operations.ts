/**
 * Numbers a session's operations, and repeats them while that is safe (requirements 4, 5, 13 and 15).
 *
 * A *call* is one request of the main thread, and has a number. An *operation* is one try of it, and has an id, by
 * which the sidecar recognizes a repeat. A call is *abandoned* once its caller has stopped waiting.
 */

import { create, fromBinary } from "@bufbuild/protobuf";
import { now } from "../../base/clock.js";
import {
  type ConnectRequest,
  ConnectRequestSchema,
  type Operation,
  type OperationResult,
  OperationSchema,
} from "../../base/generated/tenure/v1/session_pb.js";
import { Backlog, classOf, goesFirst } from "./backlog.js";
import { afterDoubt, type Failure, fromDetail, isOverload, isReadOnly, retryDelayMs, timedOut } from "./failures.js";
import { FlowControl } from "./flow-control.js";
import type { Answer, ToThread } from "./messages.js";
import { PENDING_MAX } from "./requests.js";
import { Saves } from "./saves.js";
import { isCampaign, Waits } from "./waits.js";

const BATCH_BYTES = 1024 * 1024;
const BATCH_OPERATIONS = 512;
const REPEAT_MS = 100;
const UNDO_TIMEOUT_MS = 10_000;
/** Under overload, a call is not sent in this last part of its timeout. That would only make its outcome unknown. */
const LATE_PART = 0.5;
const LATE_MAX_MS = 5_000;
const CAMPAIGN_BACKOFF_MAX_MS = 30_000;

const BACKLOGGED: Failure = {
  kind: "Unavailable",
  message: "the call was not sent, because too many calls of this client are unanswered",
  reason: "CLIENT_IN_FLIGHT",
  retryDelayMs: 50,
};

const NEVER_SENT: Failure = { kind: "TenureError", message: "the acquire was not sent", reason: "WAIT_CANCELLED" };

interface Call {
  readonly number: number;
  readonly body: Operation["body"];
  readonly size: number;
  readonly expiresAt: number;
  /** The last time at which it may be sent under overload. */
  readonly sendBy: number;
  /** Whether it has had to wait for a slot. */
  readonly isBacklogged: boolean;
  /** The end of an acquire's wait in the queue. Sending it again must not start the wait over. */
  readonly waitsUntil: number;
  readonly timer: NodeJS.Timeout;
  /** The operation's id, or 0 while no try is open. */
  operationId: bigint;
  /** How often the current id was sent. */
  timesSent: number;
  rejections: number;
  abandoned: boolean;
}

/** Returns whether the outcome is needed even after the caller has left, so that it can be undone. */
const needsUndo = ({ body }: Call): boolean => body.case === "acquireLease" || body.case === "beginRecord";

export class Operations {
  /** The reason why no stream is attached. It explains timeouts. */
  problem: Failure | undefined;
  flow = new FlowControl();
  private lastId = 0n;
  /** The calls whose callers still wait, by their numbers. */
  private readonly awaited = new Map<number, Call>();
  /** The operations without an answer, except the waits, in the order of their ids. */
  private readonly pending = new Map<bigint, Call>();
  private readonly waits = new Waits<Call>();
  /** The calls to send with a new id. */
  private readonly unsent = new Backlog<Call>();
  private readonly saves = new Saves<Call>();
  /** The calls to send again with the same id, because an earlier try may have happened. */
  private repeats = new Set<Call>();
  private readonly cancelled = new Set<bigint>();
  /** Checkpoints that overtake are counted apart, or they could starve a step that needs all the bytes. */
  private overtaking = new FlowControl();

  constructor(
    private readonly post: (answer: Answer) => void,
    private readonly wake: () => void,
  ) {}

  /** Queues a call of the main thread, and starts its timeout. */
  submit({ call: number, operation, timeoutMs, expiresAt }: ToThread & { type: "call" }): void {
    const { body } = fromBinary(OperationSchema, operation);
    const timeOut = (): void => {
      const inDoubt = call.timesSent > 0 && !isReadOnly(String(body.case));
      const failure = timedOut(`${body.case}`, timeoutMs, inDoubt, this.problem);
      this.post({ type: "failure", call: number, failure });
      this.abandon(number);
    };
    const timer = setTimeout(timeOut, Math.max(expiresAt - now(), 1));
    const size = operation.length;
    const waitsUntil = now() + (body.case === "acquireLease" ? Number(body.value.waitMs ?? 0) : 0);
    const call: Call = {
      number,
      body,
      size,
      expiresAt,
      sendBy: goesFirst(body) ? expiresAt : expiresAt - Math.min(timeoutMs * LATE_PART, LATE_MAX_MS),
      isBacklogged: this.unsent.isFull(this.pending.size),
      waitsUntil,
      timer,
      operationId: 0n,
      timesSent: 0,
      rejections: 0,
      abandoned: false,
    };
    this.awaited.set(number, call);
    if (!this.saves.hold(call)) this.enqueue(call);
    this.wake();
  }

  private enqueue(call: Call): void {
    (isCampaign(call.body) ? this.waits.campaigns : this.unsent).add(call);
  }

  /** Stops a call whose caller has left. An acquire is cancelled, and then still gets an answer. */
  abandon(number: number): void {
    const call = this.awaited.get(number);
    if (!call) return;
    this.stopWaiting(call);
    call.abandoned = true;
    this.unsent.delete(call);
    this.waits.campaigns.delete(call);
    if (call.body.case === "acquireLease") {
      if (!call.operationId) this.post({ type: "failure", call: number, failure: NEVER_SENT });
      // A wait that is yet to be sent again brings its cancellation along.
      else if (!this.waits.repeats.has(call)) this.cancelled.add(call.operationId);
    }
    this.wake();
  }

  /** Queues every operation without an answer for a new stream. */
  resend(): void {
    // An abandoned call is sent again only if what it may have obtained has to be undone.
    for (const call of this.pending.values())
      if (call.abandoned && !needsUndo(call)) this.pending.delete(call.operationId);
    this.repeats = new Set(this.pending.values());
    this.waits.resend();
    this.flow = new FlowControl();
    this.overtaking = new FlowControl();
  }

  /** The earliest time for the next message. */
  get opensAt(): number {
    return this.flow.opensAt;
  }

  /** Returns the next message. Call it until one has neither operations nor cancellations. */
  nextMessage(): ConnectRequest {
    const message = create(ConnectRequestSchema, { acknowledgedId: this.acknowledgedId() });
    let size = 0;
    while (size < BATCH_BYTES && message.operations.length < BATCH_OPERATIONS) {
      const call = this.nextCall() ?? this.nextWait();
      if (!call) {
        // Cancellations go last. One that overtakes a waiting repeat is ignored, and is sent again with that repeat.
        message.cancelledIds = [...this.cancelled];
        this.cancelled.clear();
        break;
      }
      const timeoutMs = BigInt(call.abandoned ? UNDO_TIMEOUT_MS : Math.max(Math.floor(call.expiresAt - now()), 1));
      if (call.body.case === "acquireLease" && call.body.value.waitMs) {
        // Each try asks only for the rest of the wait. That is at least 1 ms, because 0 means "do not queue".
        call.body.value.waitMs = BigInt(Math.max(Math.ceil(call.waitsUntil - now()), 1));
      }
      message.operations.push(create(OperationSchema, { id: call.operationId, timeoutMs, body: call.body }));
      // The cancellation of an abandoned acquire may have been lost with an earlier stream, so it is sent again.
      if (call.abandoned && call.body.case === "acquireLease") this.cancelled.add(call.operationId);
      call.timesSent += 1;
      size += call.size;
    }
    if (message.operations[0]) this.flow.noteMessage(message.operations[0].id, now());
    return message;
  }

  /** Handles the report that an operation waits in the cluster. */
  noteQueued(id: bigint): void {
    this.flow.noteAnswer(id);
    const call = this.pending.get(id) ?? this.waits.byId.get(id);
    if (!call) return;
    this.pending.delete(id);
    this.waits.confirm(call, call.abandoned && call.body.case === "acquireLease");
    if (this.repeats.delete(call)) this.waits.repeat(call);
  }

  /** Handles a result. Returns false if it shows that the session has ended. */
  receive({ id, outcome }: OperationResult): boolean {
    this.flow.noteAnswer(id);
    this.overtaking.release(id);
    const call = this.pending.get(id) ?? this.waits.byId.get(id);
    if (!call) return true;
    if (outcome.case !== "error") {
      this.endOperation(call);
      this.stopWaiting(call);
      const lease = call.body.case === "acquireLease" ? call.body.value.name : undefined;
      this.post({ type: "result", call: call.number, outcome, lease });
      return true;
    }
    const { code, message, detail } = outcome.value;
    const failure = fromDetail(code, message, detail, isReadOnly(String(call.body.case)));
    const isSessionAlive = failure.kind !== "SessionLost";
    const isFirstTry = call.timesSent === 1;
    // "Session lost" does not say whether an earlier try has happened.
    // So a repeated call is left open here, and the main thread rejects it when the session ends.
    if (isSessionAlive || isFirstTry) this.retryOrFail(call, failure);
    return isSessionAlive;
  }

  /** Handles an error result: sends the call again after a delay if that can help, and otherwise fails it. */
  private retryOrFail(call: Call, failure: Failure): void {
    const isRepeatedWrite = call.timesSent > 1 && !isReadOnly(String(call.body.case));
    if (failure.kind === "Unavailable" && isRepeatedWrite) failure = afterDoubt(failure);

    call.rejections += 1;
    const mayHaveHappened = failure.kind === "Indefinite";
    // Thousands of campaigns would otherwise keep asking a full cluster.
    const backsOff = failure.reason === "REQUESTS_FULL" && isCampaign(call.body);
    const backoffMs = backsOff ? Math.min(500 * 2 ** call.rejections, CAMPAIGN_BACKOFF_MAX_MS) : 0;
    const delayMs = Math.max(retryDelayMs(failure, call.rejections), backoffMs, mayHaveHappened ? REPEAT_MS : 0);
    const inTime =
      !call.abandoned && now() + delayMs < (isOverload(failure) && !mayHaveHappened ? call.sendBy : call.expiresAt);
    // A repeat keeps the operation's id, so that it takes effect only once. A retry is a new operation.
    const repeat = mayHaveHappened && (inTime || needsUndo(call));
    const retry = failure.kind === "Unavailable" && inTime;

    if (repeat) {
      this.resendWithSameId(call, delayMs);
      return;
    }
    this.endOperation(call);
    if (retry) {
      this.resendWithNewId(call, delayMs);
    } else {
      // Even if the caller has left, the main thread keeps the key of a begin until it learns the outcome.
      this.stopWaiting(call);
      this.post({ type: "failure", call: call.number, failure: isRepeatedWrite ? afterDoubt(failure) : failure });
    }
  }

  private resendWithSameId(call: Call, delayMs: number): void {
    const sentBefore = call.timesSent;
    setTimeout(() => {
      const isAnswered = call.operationId === 0n;
      const wasSentOnNewStream = call.timesSent !== sentBefore;
      if (isAnswered || wasSentOnNewStream) return;
      if (this.waits.byId.has(call.operationId)) this.waits.repeat(call);
      else this.repeats.add(call);
      this.wake();
    }, delayMs);
  }

  private resendWithNewId(call: Call, delayMs: number): void {
    setTimeout(() => {
      if (!call.abandoned) this.enqueue(call);
      this.wake();
    }, delayMs);
  }

  /** Takes the next call to send: a repeat with its old id, or else an unsent call, which gets a new one. */
  private nextCall(): Call | undefined {
    let [call] = this.queued();
    for (; call?.isBacklogged && !call.operationId && now() > call.sendBy; [call] = this.queued()) {
      this.post({ type: "failure", call: call.number, failure: BACKLOGGED });
      this.abandon(call.number);
    }
    if (!call) return undefined;
    const idOf = ({ operationId }: Call): bigint => operationId || this.lastId + 1n;
    if (!this.admit(call, idOf(call))) {
      call = this.findOvertaker();
      if (!call || !this.overtaking.admit(idOf(call), call.size)) return undefined;
    }
    if (this.repeats.delete(call)) return call;
    this.unsent.delete(call);
    return this.startOperation(call);
  }

  /** Takes a wait to send again, or else a campaign, which needs a slot. */
  private nextWait(): Call | undefined {
    if (this.repeats.size) return undefined;
    const repeat = this.waits.take(this.waits.repeats);
    if (repeat || this.pending.size >= PENDING_MAX) return repeat;
    const campaign = this.waits.take(this.waits.campaigns);
    return campaign && this.startOperation(campaign);
  }

  private startOperation(call: Call): Call {
    call.operationId = ++this.lastId;
    this.pending.set(call.operationId, call);
    return call;
  }

  private *queued(): Generator<Call> {
    yield* this.repeats;
    yield* this.unsent.admissible(this.pending.size);
  }

  /**
   * Returns a lease's checkpoint that waits only behind steps. It must never pass the work that it records.
   * A run queues reports between its steps. Their order among the steps means nothing, so they go ahead first.
   */
  private findOvertaker(): Call | undefined {
    let report: Call | undefined;
    for (const call of this.queued()) {
      const kind = call.body.case;
      if (kind === "checkpointLease") return report ?? call;
      if (classOf(call.body) === "report") report ??= call;
      else if (kind !== "saveStep" && kind !== "getStep") break;
    }
    return undefined;
  }

  private admit({ body, size }: Call, operationId: bigint): boolean {
    // These may be queued in the cluster for hours, which must not hold up other operations.
    return classOf(body) === "wait" || this.flow.admit(operationId, size);
  }

  /** Returns the numbers of the calls that cannot have taken effect. */
  listUnsent(): Set<number> {
    return new Set([...this.awaited.values()].filter((call) => !call.timesSent).map((call) => call.number));
  }

  /** Returns the id up to which every operation is answered or is a wait. */
  acknowledgedId(): bigint {
    const [oldest] = this.pending.keys();
    return oldest === undefined ? this.lastId : oldest - 1n;
  }

  /** Ends the call's present operation. A further try gets a new id. */
  private endOperation(call: Call): void {
    this.pending.delete(call.operationId);
    this.waits.delete(call);
    this.repeats.delete(call);
    call.operationId = 0n;
    call.timesSent = 0;
  }

  private stopWaiting(call: Call): void {
    clearTimeout(call.timer);
    this.awaited.delete(call.number);
    for (const ending of this.saves.remove(call)) this.unsent.add(ending);
  }
}

/** The interfaces through which the rest of the client reaches the cluster. The test helper implements them in memory. */

import type { DescMessage, DescMethodUnary, MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import type { Run } from "../../base/generated/tenure/v1/job_pb.js";
import type { Attached, OperationResult, OperationSchema, Push } from "../../base/generated/tenure/v1/session_pb.js";

type Body = NonNullable<MessageInitShape<typeof OperationSchema>["body"]>;
/** The name of an operation on the session's stream, such as "acquireLease". */
export type OperationName = NonNullable<Body["case"]>;
export type OperationRequest<N extends OperationName> = Extract<Body, { case: N }>["value"];
export type OperationResponse<N extends OperationName> = Extract<OperationResult["outcome"], { case: N }>["value"];

/** A push of the sidecar, or the session's state after it has attached again. */
export type SessionEvent = Push["kind"] | { case: "attached"; value: Attached };

export interface CallOptions {
  /** The time for the call and its retries. Defaults to the agent's `timeout`. */
  timeoutMs?: number;
  /** Stops waiting. An operation is also cancelled at the sidecar, which undoes an acquire. */
  signal?: AbortSignal;
  /** For `beginRecord`: if the session ends without an answer, the next one reports that the work never started. */
  startsWork?: boolean;
  /** For a leader's `acquireLease`: the memory of the `TermState` by which the watchdog follows the grant. */
  term?: BigInt64Array;
}

/** A leader or a worker, as the watchdog sees it. `term` is the memory of a running function's `TermState`. */
export type Work =
  | { kind: "leader"; lease: string; heartbeatMs: number; term?: BigInt64Array }
  | { kind: "jobs"; announcement: OperationRequest<"serveJobs">; stuck: { job: string; since: number }[] };

/** The outcome of an effect that its own session could not record. */
export interface LateOutcome {
  /** Names the effect in messages. */
  readonly label: string;
  send(session: Session): Promise<unknown>;
  onFailure?(why: unknown): void;
}

/** One session. It survives reconnects, and is never used again after it has ended. */
export interface Session {
  readonly id: string;
  /** Aborts with `SessionLost` or `AgentClosed` before the cluster can give the session's leases and runs away. */
  readonly signal: AbortSignal;
  /** Returns how long the session is certain to last. This reads the clock, so it is right after a blocked loop. */
  remainingMs(): number;
  /** Returns the earliest `now()` at which cluster time can reach `clusterMs`. */
  localTime(clusterMs: bigint): number;
  /**
   * Sends an operation, and repeats it while that is safe. Rejects with a `TenureError` or the signal's reason.
   *
   * The session itself releases every lease that no caller received, and fails a record that was begun too late for
   * its caller.
   */
  call<N extends OperationName>(
    name: N,
    request: OperationRequest<N>,
    options?: CallOptions,
  ): Promise<OperationResponse<N>>;
  /**
   * Calls `listener` with the latest list of switches at once, and then with each event. Returns an unsubscribe.
   * With a `name`, it may leave out everything but the switches and the lease of that name.
   */
  subscribe(listener: (event: SessionEvent) => void, name?: string): () => void;
  /** Waits for the outcome of an abandoned acquire. Resolves to true if that has certainly left nothing behind. */
  withdrawal?(lease: string): Promise<boolean> | undefined;
  /** Call this once, right before a handler starts. Returns false if the watchdog has handed the run back. */
  takeRun?(run: Run): boolean;
  /** Leaves an outcome to the agent's next session. The test helper has none. */
  reportLate?(outcome: LateOutcome): void;
  /** Ends the session, which releases everything that it holds. Never rejects. */
  close(): Promise<void>;
}

export interface Connection {
  readonly tenant: string;
  /** Unset in the test helper, whose session never expires. */
  readonly settings?: { readonly ttlMs: number; readonly timeoutMs?: number };
  /** Shortens the waits for other calls: for their replays, and for hung ones. Only the test helper sets it. */
  readonly quietMs?: number;
  /** The outcomes that wait for a session, or for the cluster's answer. */
  readonly lateOutcomes?: { ended(): Promise<void> };
  /** The reason why no sidecar is connected, once a try to connect has failed. */
  readonly problem?: { readonly message: string; readonly reason: string };
  /** Sets or removes a leader's work, or with "" the worker's, for this session and later ones to watch. */
  watch?(name: string, work: Work | undefined): void;
  /** Returns the current session, or opens one. Rejects with `Unavailable` if no sidecar answers in time. */
  session(options?: CallOptions): Promise<Session>;
  /** Makes a unary call, and repeats it while that is safe. An empty `tenant` and `requestId` are filled in. */
  unary<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    options?: CallOptions,
  ): Promise<MessageShape<O>>;
  /** Closes the session, and releases every handle. Never rejects. */
  close(): Promise<void>;
}

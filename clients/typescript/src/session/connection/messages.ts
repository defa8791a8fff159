/** The data that passes between the main thread and a session's thread. */

import type { MessagePort } from "node:worker_threads";
import type { OperationResult } from "../../base/generated/tenure/v1/session_pb.js";
import type { Failure } from "./failures.js";
import type { Settings } from "./options.js";
import type { SessionEvent, Work } from "./types.js";

export interface ThreadData {
  settings: Settings;
  port: MessagePort;
  /** One shared number: the `now()` until which the session is certain to last. Only the thread writes it. */
  safeUntil: BigInt64Array;
  /** The index of the address to dial first. */
  addressIndex: number;
  /** Whether the connection has had a session before. If not, a rejection means that its options are wrong. */
  hasHadSession: boolean;
}

export type ToThread =
  | { type: "call"; call: number; operation: Uint8Array; timeoutMs: number; expiresAt: number; term?: BigInt64Array }
  | { type: "watch"; name: string; work: Work | undefined }
  | { type: "pong" }
  | { type: "abandon"; call: number };

export type FromThread =
  | { type: "attached"; sessionId: string; addressIndex: number }
  /** Asks for a "pong", which shows that the main loop runs. */
  | { type: "ping" }
  | { type: "detached"; failure: Failure }
  /** Cluster time was at most `clusterMs` at `sentAt`. */
  | { type: "clock"; sentAt: number; clusterMs: bigint }
  /** `baton` belongs to an assigned run (waiting-runs.ts). */
  | { type: "event"; event: SessionEvent; baton?: Int32Array }
  /** A result, or a second failure, can follow the failure of its call. `lease` is the name in an acquire. */
  | { type: "result"; call: number; outcome: OperationResult["outcome"]; lease?: string }
  | { type: "failure"; call: number; failure: Failure }
  | { type: "log"; level: "info" | "warn"; message: string }
  /** `needsClosing` is true if the cluster may still have the session, so that it should be closed. */
  | { type: "ended"; failure: Failure; needsClosing: boolean; unsent: Set<number> };

export type Answer = FromThread & { type: "result" | "failure" };

export type Post = (message: FromThread) => void;

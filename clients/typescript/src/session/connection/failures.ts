/** Turns the sidecar's rejections into errors. A `Failure` is plain data, so that it can pass between threads. */

import { fromBinary } from "@bufbuild/protobuf";
import { anyUnpack } from "@bufbuild/protobuf/wkt";
import { type StatusObject, status } from "@grpc/grpc-js";
import * as errors from "../../base/errors.js";
import {
  type ErrorDetail,
  ErrorDetailSchema,
  Outcome,
  RichStatusSchema,
} from "../../base/generated/tenure/v1/error_pb.js";

type Kind = Exclude<keyof typeof errors, "NotDone">;

export interface Failure {
  kind: Kind;
  message: string;
  reason: string;
  facts?: Record<string, string>;
  retryDelayMs?: number;
}

const BY_REASON: [RegExp, Kind][] = [
  [/^(FIELD_TOO_LARGE|TOO_LARGE|REVISION_FUTURE)$/, "InvalidArgument"],
  [/^SESSION_NOT_FOUND$/, "SessionLost"],
  [/^SESSION_FOREIGN$/, "PermissionDenied"],
  [/^(LEASE_HELD|LOCK_DELAY)$/, "LeaseHeld"],
  [/^(TOKEN_STALE|TOKEN_UNKNOWN|NOT_HOLDER|FENCE_STALE)$/, "LeaseLost"],
  [/^RECORD_(RESULT_)?MISMATCH$/, "RecordMismatch"],
  [/^(RECORD_NOT_RUNNING|RECORD_OWNED_BY_OTHER|ATTEMPT_STALE|JOB_REVISION_MISMATCH)$/, "TenureError"],
  [/^RUN_(NOT_FOUND|STALE|INTERRUPTED)$/, "RunEnded"],
  [/^EFFECT_CLAIMED$/, "RecordInProgress"],
  [/^SWITCHED_OFF$/, "SwitchedOff"],
  [/^JOB_REVISION_GONE$/, "NotFound"],
  [
    /^(SESSIONS|LEASES|WAITERS|RECORDS|STEPS|JOBS|OCCURRENCES|SWITCHES|SHARED_LIMITS|BUDGETS|TOKENS|CHECKPOINTS)_FULL$/,
    "LimitReached",
  ],
  [/^LIMIT_REACHED$/, "LimitReached"],
];

const BY_CODE: Partial<Record<number, Kind>> = {
  [status.INVALID_ARGUMENT]: "InvalidArgument",
  [status.NOT_FOUND]: "NotFound",
  [status.PERMISSION_DENIED]: "PermissionDenied",
  [status.UNAUTHENTICATED]: "PermissionDenied",
  [status.RESOURCE_EXHAUSTED]: "Unavailable",
  [status.UNAVAILABLE]: "Unavailable",
  [status.DEADLINE_EXCEEDED]: "Unavailable",
  [status.CANCELLED]: "Unavailable",
};

export const isReadOnly = (call: string): boolean => /^(get|list|check|preview|explain)[A-Z]/.test(call);

export const isOverload = ({ reason }: Failure): boolean => /^(OVERLOADED|STREAM_OPERATIONS_FULL)$/.test(reason);

export const isTooOld = (failure?: { reason: string }): boolean => failure?.reason === "NOT_ENABLED_YET";

/** Returns the error for a wait that has ended without a connection. A cluster that is too old has answered. */
export function notConnected(what: string, problem?: { message: string; reason: string }): errors.Unavailable {
  const cause = problem?.message ?? "no answer";
  const message = isTooOld(problem) ? cause : `${what}: ${cause}`;
  return new errors.Unavailable(message, { reason: problem?.reason || "NO_SIDECAR" });
}

/** The latest failure of each address, so that an unreachable sidecar does not hide that the cluster is too old. */
export class LatestFailures {
  readonly #byIndex = new Map<number, Failure>();

  /** Returns the failure to report. */
  add(index: number, failure: Failure): Failure {
    this.#byIndex.set(index, failure);
    return (failure.kind === "Unavailable" && [...this.#byIndex.values()].find(isTooOld)) || failure;
  }
}

/** Like the kind "Unavailable", these reasons are not final: they say nothing about another try of the request. */
const ABOUT_ONE_TRY =
  /^(DEADLINE_REQUIRED|FIELD_INVALID|NOT_ALLOWED|NOT_ENABLED_YET|REQUEST_(FORGOTTEN|ID_REUSED)|TENANT_NOT_FOUND|TOKEN_INVALID|TOO_LARGE|UNIMPLEMENTED|UNKNOWN_FIELD|VALUE_OUT_OF_RANGE)$/;

/** Returns the failure to report for a retry, if an earlier try may have taken effect (requirement 4). */
export function afterDoubt(failure: Failure): Failure {
  if (failure.kind !== "Unavailable" && !ABOUT_ONE_TRY.test(failure.reason)) return failure;
  return { ...failure, kind: "Indefinite", message: `${failure.message}; an earlier try may have happened` };
}

export function toError({ kind, message, reason, facts, retryDelayMs }: Failure): errors.TenureError {
  // biome-ignore lint/performance/noDynamicNamespaceImportAccess: every class is exported by the package anyway
  return new errors[kind](message, { reason, facts, retryDelayMs });
}

/** Classifies a rejection. Unless the sidecar calls it definite, a change may have happened (requirement 4). */
export function fromDetail(code: number, message: string, detail: ErrorDetail | undefined, readOnly: boolean): Failure {
  const reason = detail?.reason ?? "";
  return {
    kind: chooseKind(code, reason, detail?.outcome, readOnly),
    message: message || reason || "the sidecar gave no reason",
    reason,
    facts: detail?.facts,
    retryDelayMs: Number(detail?.retryDelayMs ?? 0),
  };
}

function chooseKind(code: number, reason: string, outcome: Outcome | undefined, readOnly: boolean): Kind {
  const byReason = BY_REASON.find(([pattern]) => pattern.test(reason))?.[1];
  const known = byReason ?? BY_CODE[code];
  if (outcome === Outcome.DEFINITE) return known ?? "TenureError";
  if (readOnly) return known ?? "Unavailable";
  return "Indefinite";
}

export function fromStatus({ code, details, metadata }: StatusObject, readOnly: boolean): Failure {
  // gRPC gives these two answers before the sidecar reads the request.
  if (code === status.RESOURCE_EXHAUSTED && details.includes("larger than max")) {
    return { kind: "InvalidArgument", message: `the message is too large: ${details}`, reason: "FIELD_TOO_LARGE" };
  }
  const detail = detailIn(metadata.get("grpc-status-details-bin")[0]);
  if (code === status.UNIMPLEMENTED && !detail) {
    return { kind: "TenureError", message: "the sidecar lacks this call; upgrade it", reason: "UNIMPLEMENTED" };
  }
  return fromDetail(code, details, detail, readOnly);
}

function detailIn(trailer: string | Buffer | undefined): ErrorDetail | undefined {
  if (!Buffer.isBuffer(trailer)) return undefined;
  try {
    return fromBinary(RichStatusSchema, trailer)
      .details.map((packed) => anyUnpack(packed, ErrorDetailSchema))
      .find(Boolean);
  } catch {
    return undefined; // The trailer is damaged or comes from a proxy.
  }
}

/** Returns the wait before the next try. Jitter separates callers that were rejected together. */
export function retryDelayMs(failure: Failure, tries: number): number {
  const askedMs = (failure.retryDelayMs ?? 0) * (1 + Math.random() / 5);
  // Repeated overload slows the caller down, even if each rejection names a short delay.
  if (isOverload(failure)) return Math.max(askedMs, Math.min(50 * 2 ** tries, 1_000) * (0.5 + Math.random() / 2));
  if (askedMs) return askedMs;
  return Math.min(20 * 2 ** tries, 500) * (0.5 + Math.random() / 2);
}

export function timedOut(call: string, timeoutMs: number, inDoubt: boolean, cause: Failure | undefined): Failure {
  const doubt = inDoubt ? "; it may have happened" : "";
  const message = `no answer to ${call} within ${timeoutMs} ms${doubt}${cause ? `: ${cause.message}` : ""}`;
  return { kind: inDoubt ? "Indefinite" : "Unavailable", message, reason: "CLIENT_TIMEOUT" };
}

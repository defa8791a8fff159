/** The errors that the client throws, and those that a handler throws to decide how its run ends. */

/** The optional fields of a `TenureError`. */
export interface ErrorDetails extends ErrorOptions {
  reason?: string;
  facts?: Readonly<Record<string, string>>;
  retryDelayMs?: number;
}

/** The base class of the client's errors. The call had no effect, unless the error is an `Indefinite`. */
export class TenureError extends Error {
  /** A stable identifier, such as `LEASE_HELD`. */
  readonly reason: string;
  /** Details from the sidecar, such as the field that is invalid or the holder of a lease. */
  readonly facts: Readonly<Record<string, string>>;
  /** The time to wait before a retry, or 0 if waiting alone does not help. */
  readonly retryDelayMs: number;

  constructor(message: string, details: ErrorDetails = {}) {
    super(message, details);
    this.name = new.target.name;
    this.reason = details.reason ?? "";
    this.facts = details.facts ?? {};
    this.retryDelayMs = details.retryDelayMs ?? 0;
  }
}

/** Throw this from an effect's function to state that the effect has not happened, so that it may be tried again. */
export class NotDone extends Error {
  override name = "NotDone";
}

/** The call may have taken effect. */
export class Indefinite extends TenureError {}
/** An argument is malformed or out of range. */
export class InvalidArgument extends TenureError {}
/** The tenant, job, occurrence or other named object does not exist. */
export class NotFound extends TenureError {}
/** The caller is not authenticated, or its role does not allow the call. */
export class PermissionDenied extends TenureError {}
/** No sidecar answered, or the cluster has no quorum or is overloaded. */
export class Unavailable extends TenureError {}
/** A quota or a limit of the cluster is reached. */
export class LimitReached extends TenureError {}
/** The agent has been closed. */
export class AgentClosed extends TenureError {}
/** The session has ended, and its leases and runs are lost. */
export class SessionLost extends TenureError {}
/** The run was interrupted, lost or handed over, or waits for an approval, so its handler must stop. */
export class RunEnded extends TenureError {}
/** Another holder has the lease, even after any wait. */
export class LeaseHeld extends TenureError {}
/** The lease was lost or released, or is about to expire. */
export class LeaseLost extends TenureError {}
/** A kill switch or a pause forbids the work. */
export class SwitchedOff extends TenureError {}
/** The effect was not performed. `facts` has the `actor` who rejected it and an `explanation`, or "" if it expired. */
export class ApprovalRejected extends TenureError {}
/** A budget is exhausted, or the occurrence has reached its job's own cap. */
export class OverBudget extends TenureError {}
/** The effect is in doubt: an earlier try may have happened. */
export class RecordUnknown extends TenureError {}
/** Another call with this idempotency key is running, or another occurrence needs a person for this effect. */
export class RecordInProgress extends TenureError {}
/** An earlier call with this idempotency key failed permanently. */
export class RecordFailed extends TenureError {}
/** The effect or occurrence has ended, but its result is not stored or cannot be read. */
export class ResultNotKept extends RecordFailed {}
/** The key was used before with other arguments. */
export class RecordMismatch extends TenureError {}
/** The occurrence was skipped or missed, and will not run. */
export class Skipped extends TenureError {}
/** The occurrence has failed, and has no attempts left. `facts.error` is the handler's last error. */
export class OccurrenceFailed extends TenureError {}
/** A kill switch, an operator, the overlap policy or the deletion of its job has cancelled the occurrence. */
export class OccurrenceCancelled extends TenureError {}
/** The occurrence may have done its work. With the reason `HELD`, it is held for review and can then continue. */
export class OccurrenceUnknown extends TenureError {}
/** The wait ended without an outcome. The occurrence is not affected, and you can wait again. */
export class ResultTimeout extends TenureError {}

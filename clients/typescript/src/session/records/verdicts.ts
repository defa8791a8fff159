/**
 * Decides from the evidence about one try of an effect whether it may be tried again. It has no I/O.
 * Python's verdicts.py states the rules, and clients/conformance/errors.json has cases of each.
 */

export type Evidence =
  | "stated" // The function itself has thrown `NotDone`, or an operator has settled its stop for an approval.
  | "stopped" // A nested call's approval, or a tool's `NotNow`, has ended it, and no write was seen.
  | "rejected" // The error is a clear rejection, and nothing that was seen may have acted.
  | "writesRejected" // Whatever the error is, all the deciding requests were clearly rejected.
  | "none" // Any other error.
  | "retried"; // It has a result, but has repeated a write that is not idempotent after an unknown outcome.

/** "repeatable" means that it may have happened, and may still be tried again. */
export type Verdict = "done" | "notDone" | "repeatable" | "inDoubt";

export interface VerdictOptions {
  /** The author's word that the function makes only one write. */
  oneWrite?: boolean | undefined;
  /** Frees the key after every error, so that nothing is ever in doubt. */
  repeat: boolean;
}

export function decideVerdict(evidence: Evidence, { oneWrite, repeat }: VerdictOptions): Verdict {
  if (evidence === "retried") return repeat ? "done" : "inDoubt";
  if (evidence === "stated") return "notDone";
  if (evidence === "none") return repeat ? "repeatable" : "inDoubt";
  // A rejection or a stop says nothing about a write that cannot be observed, such as an INSERT before the request.
  return oneWrite || repeat ? "notDone" : "inDoubt";
}

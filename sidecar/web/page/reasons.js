// Reads the facts that the API has only as text. No other file of the dashboard looks inside a reason.
// The format of stored reasons is defined in core/jobs/reasons.py.
import { pluralize } from "./dom.js";

// Whether an operator has given the occurrence its outcome.
export const isResolved = ({ reason = "" }) => reason.startsWith("resolved by");

// Return "2 effects not known to be done" for a success that lacks effects, and a falsy value otherwise.
export function describeNotDone({ state, reason = "" }) {
  const found =
    state === "OCCURRENCE_STATE_SUCCEEDED" && !isResolved({ reason }) && /effects_not_done: (\d+)$/.exec(reason);
  return found && `${pluralize(Number(found[1]), "effect")} not known to be done`;
}

// Read the audit log's stored summary of a decision about a call, such as "approved a12: refund".
export const readDecision = ({ detail = "" }) => /^(?<verb>approved|rejected) \S+: (?<callee>.+)/.exec(detail)?.groups;

// Split a list in the format of text/clauses.py. The main clause comes first.
export const splitClauses = (text) => text.split("; ");

// Remove the texts that the sidecar has replaced with its placeholder, because the caller is a viewer.
export function withoutHidden(message) {
  for (const name in message) if (message[name] === "(a value)") delete message[name];
  return message;
}

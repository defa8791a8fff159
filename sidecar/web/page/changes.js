// The overview's recent changes: entries of the audit log, as sentences.

import { author, h, jobLink, pluralize } from "./dom.js";
import { readDecision } from "./reasons.js";
import { renderTime } from "./units.js";

const SHOWN_MAX = 4;
const NAMES_MAX = 2;
// What each audited method did. `%` stands for its objects.
const SENTENCES = {
  ApplyFile: "applied %",
  ApplyJobs: "applied %",
  BackfillJob: "backfilled %",
  ChangeMember: "changed the cluster’s members (%)",
  ClearSwitch: "resumed %",
  CreateApprovalLink: "created an approval link for %",
  CreateToken: "created the access token %",
  DecideApproval: "decided a request of %",
  DeleteJob: "deleted %",
  HoldLimit: "changed the backoff of the limit %",
  InterruptRun: "stopped an occurrence of %",
  RaiseBudget: "raised the budget %",
  RaiseFeatureLevel: "raised the cluster’s feature level",
  RedeemApprovalLink: "decided a request of %",
  ReleaseLease: "released the lease %",
  ResolveOccurrence: "settled an occurrence of %",
  ResolveRecord: "settled %",
  RetireElection: "retired the election %",
  RetryOccurrence: "retried %",
  RevokeToken: "revoked the access token %",
  RollbackJob: "rolled back %",
  SetBudget: "changed the budget %",
  SetLimit: "changed the limit %",
  SetSwitch: "stopped %",
  SetTenantHooks: "set the default webhooks for %",
  SetTenantShares: "set the quotas of %",
  SettleRun: "settled the cost of %",
  TransferLeadership: "made % the Raft leader",
  TransferLease: "transferred the lease %",
  TriggerJob: "triggered %",
  TriggerJobOnce: "triggered %",
  TrustApprovalTarget: "set who receives the approval links of %",
};
const TIMELINE_CALLS = ["ApplyFile", "ApplyJobs", "DeleteJob", "RollbackJob", "SetSwitch", "ClearSwitch"];
// The keys of records and the ids of runs mean nothing to a reader, so they are counted.
const COUNTED = { ResolveRecord: "call", SettleRun: "run" };

function describeObjects({ call, tenant, objects: named = [] }) {
  const objects = [...new Set(named)].filter(Boolean);
  if (COUNTED[call]) return pluralize(objects.length, COUNTED[call]);
  if (!objects.length) return tenant ? `the tenant ${tenant}` : "everything";
  if (objects.length > NAMES_MAX) return `${objects[0]} and ${objects.length - 1} more`;
  const isJob =
    tenant && objects.length === 1 && /Job|File|Switch|InterruptRun|Occurrence/.test(call) && call !== "DeleteJob";
  return isJob ? jobLink({ tenant, name: objects[0] }) : objects.join(" and ");
}

function describeChange(change) {
  const decision = readDecision(change);
  if (decision) return [`${decision.verb} a call of ${decision.callee} in `, describeObjects(change)];
  // During an upgrade, a newer node can record a method that this one does not know.
  const [before, after] = (SENTENCES[change.call] ?? "made a change to %").split("%");
  return [before, after !== undefined && [describeObjects(change), after], change.detail && ` (${change.detail})`];
}

// Return the changes and outages that can explain a turn in the timeline, newest first.
export function timelineMarks({ changes = [], notes = [] }) {
  const marks = changes
    .filter((each) => TIMELINE_CALLS.includes(each.call))
    .map((each) => ({
      wallMs: each.wallMs,
      text: describeChange(each)
        .flat()
        .map((part) => part?.textContent ?? part),
    }));
  return [...marks, ...notes.filter((each) => each.outage)].sort((one, other) => other.wallMs - one.wallMs);
}

export function changeList(changes) {
  const rows = changes.map((each) =>
    h(
      "li",
      null,
      renderTime(each.wallMs),
      h(
        "div",
        null,
        h("span", { title: each.identity }, author(each.identity, each.actor).replace(/^a(?=n? )/, "A")),
        " ",
        describeChange(each),
        each.reason ? [": ", h("q", { class: "soft" }, each.reason)] : ".",
      ),
    ),
  );
  const older = rows.slice(SHOWN_MAX);
  return h(
    "div",
    { class: "log" },
    h("ul", null, rows.slice(0, SHOWN_MAX)),
    older.length > 0 && h("details", null, h("summary", { class: "pages" }, "Older changes"), h("ul", null, older)),
  );
}

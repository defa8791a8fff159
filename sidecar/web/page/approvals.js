// The list of occurrences and actions that await approval, and the dialog that approves or rejects one.

import { call, canAct, isAllowed } from "./api.js";
import { button, confirmAction } from "./dialog.js";
import { author, h, jobLink, jobName, link, occurrenceUrl, pluralize, section, state } from "./dom.js";
import { cost, renderTime, renderTimes } from "./units.js";
import { formatJson } from "./values.js";

// A longer list is folded into one row, which names this many jobs.
const UNFOLDED_MAX = 2;

export const describeDefault = (approval) => [
  approval.otherwise === "DECISION_APPROVE" ? "it runs " : "it is rejected ",
  renderTime(approval.deadlineWallMs),
  approval.cause === "APPROVAL_CAUSE_BUDGET" && ", unless the budget can cover it before then",
];

const requester = (who) => [
  h("b", null, who.identity ? author(who.identity) : "an unrecorded identity"),
  " (unverified name ",
  h("q", null, who.unverifiedActor),
  ")",
  who.reason && [", reason ", h("q", null, who.reason)],
];

export const describeSubject = (approval) => `this ${approval.function ? "action" : "run"} of ${jobName(approval)}`;

export const describeActionOutcome = (approved) =>
  `${approved ? "The call will be made once, with exactly these arguments." : "The call will not be made, and the agent gets your reason."} The run continues when all its requests are decided.`;

// Only plain JSON is formatted, because the clients' tagged format is printed without some of its parts.
const value = (text = "") => h("pre", null, /^[[{]/.test(text) ? formatJson(text) : text);

// The facts for an approver. Values wrap and never scroll, so that no part of them is out of sight.
export function renderFacts(approval) {
  const {
    warnings = [],
    triggeredBy,
    changedBy = [],
    changes = [],
    approvedRevision,
    revisionsOmitted,
    changesOmitted,
  } = approval;
  const size = Number(approval.payloadSizeBytes ?? 0);
  const renderChange = (each) =>
    h(
      "span",
      { class: "change" },
      h("b", null, each.field),
      " ",
      each.before && h("del", null, each.before),
      " ",
      each.after && h("ins", null, each.after),
    );
  const showsPayload = size > 0 || approval.payloadDiffers;
  return h(
    "div",
    { class: "approval-facts" },
    approval.function && [
      h("p", null, "Call of ", h("b", null, approval.function), " with these arguments:"),
      value(approval.arguments),
    ],
    warnings.map((text) => h("p", { class: "wrong" }, "Warning: ", text)),
    triggeredBy && h("p", null, "Triggered by ", requester(triggeredBy)),
    changedBy.map((each) => h("p", null, `Revision ${each.jobRevision} by `, requester(each))),
    revisionsOmitted && h("p", null, `And ${pluralize(Number(revisionsOmitted), "revision")} in between.`),
    approvedRevision &&
      h("p", null, `Changes since approved revision ${approvedRevision}:`, !changes.length && " none."),
    changes.length > 0 &&
      h(
        "div",
        { class: "diff" },
        changes.map(renderChange),
        changesOmitted && `And ${pluralize(Number(changesOmitted), "more field")}.`,
      ),
    // For an action, the payload is only context, so it is not spread over many lines.
    showsPayload && [
      h("p", null, `Payload (${pluralize(size, "byte")}):`),
      approval.function ? h("pre", null, approval.payloadText) : value(approval.payloadText),
    ],
    !approval.function && h("p", null, `Estimated cost: ${cost(approval.estimate, "") || "not known"}.`),
    approval.shortened &&
      h("p", { class: "soft" }, "Some facts are shortened here. They are shown in full before a decision."),
  );
}

// A request about a budget of the fleet needs an operator of all tenants.
export const canDecide = ({ tenant, job, cause }) =>
  canAct() &&
  (cause !== "APPROVAL_CAUSE_BUDGET" || isAllowed("DecideApproval", [tenant, job], () => ({ tenant, job })));

export function approvals(waiting, total, reload) {
  const actionButton = (approval, verb) =>
    button(`${verb}…`, () => decide(approval, verb, reload), `${jobName(approval)}, ${approval.approvalId}`);
  const rows = waiting.map((each) =>
    h(
      "li",
      { class: "need approval", "data-key": each.approvalId },
      h(
        "div",
        null,
        state("held", "Pending"),
        h("div", null, h("a", { href: occurrenceUrl(each) }, "expires ", renderTime(each.deadlineWallMs))),
      ),
      h(
        "div",
        null,
        jobLink({ tenant: each.tenant, name: each.job }),
        h("div", { class: "soft" }, "owner ", each.owner),
      ),
      h(
        "div",
        null,
        h("p", null, renderTimes(each.explanation)),
        renderFacts(each),
        h("p", { class: "soft" }, "If no one acts: ", describeDefault(each), "."),
      ),
      h(
        "div",
        { class: "acts" },
        canDecide(each) && [actionButton(each, "Approve"), actionButton(each, "Reject")],
        link(each.runbookUrl, "Job runbook"),
      ),
    ),
  );
  return section(
    "Awaiting approval",
    total > waiting.length && h("span", { class: "soft" }, `showing the first ${waiting.length} of ${total}`),
    total > UNFOLDED_MAX
      ? h("details", { class: "folded" }, summarize(waiting, total), h("ul", null, rows))
      : h("ul", null, rows),
  );
}

// Render the one row that stands for a folded list.
function summarize(waiting, total) {
  const jobs = [...new Set(waiting.map((each) => jobName(each)))];
  const mostUrgent = waiting.reduce((one, other) =>
    Number(other.deadlineWallMs) < Number(one.deadlineWallMs) ? other : one,
  );
  return h(
    "summary",
    null,
    h("b", null, pluralize(total, "request")),
    ` of ${jobs.slice(0, UNFOLDED_MAX).join(", ")}${jobs.length > UNFOLDED_MAX ? " and others" : ""}. `,
    h("span", { class: "soft" }, "If no one acts on the most urgent: ", describeDefault(mostUrgent), "."),
  );
}

export function decide(approval, verb, reload) {
  const { tenant, approvalId } = approval;
  confirmAction({
    question: `${verb} ${describeSubject(approval)}?`,
    submitLabel: verb,
    outcomeText: `The request is ${verb === "Approve" ? "approved" : "rejected"}.`,
    reload,
    needsName: true, // The handler's error names whoever rejects.
    preview: async () => {
      const [now] = (await call("ApprovalService.ListApprovals", { tenant, approvalId })).approvals;
      const runOutcome =
        verb === "Approve"
          ? "It will run once, as soon as an agent is free."
          : "It will not run. The schedule continues.";
      return [
        h("span", null, "The occurrence was due ", renderTime(now.dueWallMs), ": ", renderTimes(now.explanation), "."),
        renderFacts(now),
        now.function ? describeActionOutcome(verb === "Approve") : runOutcome,
        "The decision is final.",
      ];
    },
    perform: async (by) => {
      await call("ApprovalService.DecideApproval", {
        ...by,
        tenant,
        approvalId,
        decision: `DECISION_${verb.toUpperCase()}`,
      });
    },
  });
}

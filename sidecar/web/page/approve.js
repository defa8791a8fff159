// The page behind an approval link. Opening it changes nothing, because email scanners and chat previews also open links.

import { call } from "./api.js";
import { describeActionOutcome, describeDefault, describeSubject, renderFacts } from "./approvals.js";
import { button, field } from "./dialog.js";
import { $, h, link } from "./dom.js";
import { renderTime, renderTimes, tick } from "./units.js";

// The secret is in the URL fragment, so proxies never log it.
const secret = location.hash.slice(1);

function draw(title, ...content) {
  $("main").replaceChildren(h("div", null, h("h1", { tabindex: -1 }, title), content));
  $("h1").focus();
}

function show(approval) {
  const job = `${approval.tenant}/${approval.job}`;
  const errorText = h("p", { class: "wrong", role: "alert" });
  const actor = h("input", { required: true, maxlength: 60, autocomplete: "name" });
  const reason = h("input", { required: true, maxlength: 1000, autocomplete: "off" });
  async function decide(decision, title, runOutcome) {
    if (!form.reportValidity()) return;
    form.inert = true;
    try {
      await call("ApprovalService.RedeemApprovalLink", {
        link: secret,
        decision,
        actor: actor.value,
        reason: reason.value,
      });
      draw(
        title,
        h(
          "p",
          { class: "say" },
          approval.function ? describeActionOutcome(decision === "DECISION_APPROVE") : runOutcome,
        ),
      );
    } catch (error) {
      errorText.textContent = error.definite
        ? error.message
        : `${error.message}. Your decision may have been recorded. It is safe to try again.`;
      form.inert = false;
    }
  }
  // Enter in a field must not approve, so neither button submits.
  const form = h(
    "form",
    null,
    field("Your name", actor),
    field("Reason (visible to others)", reason),
    errorText,
    h(
      "div",
      { class: "end" },
      button("Reject", () =>
        decide("DECISION_REJECT", "Rejected", `This run of ${job} will not start. The schedule continues.`),
      ),
      h(
        "button",
        {
          type: "button",
          class: "go",
          onclick: () =>
            decide("DECISION_APPROVE", "Approved", `This run of ${job} will start as soon as an agent is free.`),
        },
        "Approve",
      ),
    ),
  );
  const facts = {
    Due: renderTime(approval.dueWallMs),
    "If no one acts": describeDefault(approval),
    Owner: approval.owner,
    Revision: approval.jobRevision,
    More: link(approval.runbookUrl, "Job runbook"),
  };
  draw(
    `Approve ${describeSubject(approval)}?`,
    h("p", { class: "say" }, renderTimes(approval.explanation), "."),
    renderFacts(approval),
    approval.description && h("p", { class: "soft" }, approval.description),
    h(
      "dl",
      { class: "facts" },
      Object.entries(facts).map(([name, value]) => value && h("div", null, h("dt", null, name), h("dd", null, value))),
    ),
    form,
  );
}

addEventListener("hashchange", () => location.reload());
setInterval(tick, 1_000);
try {
  show((await call("ApprovalService.OpenApprovalLink", { link: secret })).approval);
} catch (error) {
  draw("This link cannot be opened", h("p", { class: "say" }, error.message, "."));
}

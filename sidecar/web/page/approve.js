// The page behind an approval link. Opening it changes nothing, because email scanners and chat previews also open links.

import { call } from "./api.js";
import { describeActionOutcome, describeDefault, describeSubject, renderFacts } from "./approvals.js";
import { button, field } from "./dialog.js";
import { $, h, link } from "./dom.js";
import { renderTime, renderTimes, tick } from "./units.js";

// The secret is in the URL fragment, so proxies never log it.
const secret = location.hash.slice(1);
const CHECK_MS = 2_000;

// A link can show only an open request, so it cannot tell what has closed one.
const describeClosed = (decision) =>
  `Your ${decision} has taken effect, unless someone else decided first, the request expired or its job changed. The occurrence’s timeline on the dashboard shows the decision.`;

function draw(title, ...content) {
  $("main").replaceChildren(h("div", null, h("h1", { tabindex: -1 }, title), content));
  $("h1").focus();
}

function show(approval) {
  const job = `${approval.tenant}/${approval.job}`;
  const errorText = h("p", { class: "wrong", role: "alert" });
  const doubtText = h("p", { class: "warning", role: "status" });
  const actor = h("input", { required: true, maxlength: 60, autocomplete: "name" });
  const reason = h("input", { required: true, maxlength: 1000, autocomplete: "off" });
  let unconfirmed = ""; // the decision that was sent, but not answered
  let isDecided = false;
  // Report the outcome of a call while a decision is unconfirmed. Without an error, the request is still open.
  function reportDoubt(error) {
    if (isDecided) return;
    isDecided = error?.reason === "APPROVAL_NOT_FOUND";
    if (isDecided) return draw("This request is no longer open", h("p", { class: "say" }, describeClosed(unconfirmed)));
    const text = error
      ? `The outcome is unknown, and your ${unconfirmed} may still take effect: ${error.message}. This page keeps checking.`
      : `The request is still open, so your ${unconfirmed} has not taken effect so far.`;
    doubtText.textContent = `${text} It is safe to try again.`;
  }
  async function watch() {
    await call("ApprovalService.OpenApprovalLink", { link: secret }).then(() => reportDoubt(), reportDoubt);
    if (!isDecided) setTimeout(watch, CHECK_MS);
  }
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
      isDecided = true;
      draw(
        title,
        h(
          "p",
          { class: "say" },
          approval.function ? describeActionOutcome(decision === "DECISION_APPROVE") : runOutcome,
        ),
      );
    } catch (error) {
      if (!error.definite) {
        if (!unconfirmed) setTimeout(watch, CHECK_MS);
        const sent = decision === "DECISION_APPROVE" ? "approval" : "rejection";
        unconfirmed = unconfirmed && unconfirmed !== sent ? "approval or rejection" : sent;
      }
      errorText.textContent = unconfirmed ? "" : error.message;
      if (unconfirmed) reportDoubt(error);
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
    doubtText,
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
  const text = h("p", { class: "say" }, error.message, error.final ? "." : ". Reload this page to try again.");
  draw(error.final ? "This link cannot be opened" : "Tenure is unavailable", text);
}

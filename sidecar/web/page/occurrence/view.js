// The occurrence view: what happened, the call that failed, the next action, and the timeline.

import { backfill, canResume, canStop, getSwitch, interrupt, pause, resume, trigger } from "../actions.js";
import { call, canAct, canChange, hasRole } from "../api.js";
import { canDecide, decide, renderFacts } from "../approvals.js";
import { budgetsOf, isSpent, raise } from "../budgets.js";
import { button } from "../dialog.js";
import { describe, facts, h, jobLink, link, outcome, section } from "../dom.js";
import { withoutHidden } from "../reasons.js";
import { retry } from "../retry.js";
import { count, dollars, elapsed, fullTime, number, renderTime, renderTimes, setClock, unconfirmed } from "../units.js";
import { block, formatJson, prepareValue } from "../values.js";
import { answers, confirmAnswer, describeHold, pathHolds, renderQuestion } from "./doubts.js";
import { effectList } from "./effects.js";
import { groupLink } from "./list.js";
import { callName, periods, shapeOf, stateOf, sumCosts } from "./periods.js";

// What the user has opened or unfolded on the current occurrence, and the values that were fetched for it.
let memory = {};

export async function load(tenant, job, dueWallMs, sequence = "0") {
  const of = { tenant, job, dueWallMs, sequence };
  try {
    const found = await call("StoryService.GetStory", of);
    const { story, occurrence } = found;
    setClock(Number(found.wallMs));
    const periodsAndCalls = (story.periods ?? []).flatMap((period) => [period, ...(period.calls ?? [])]);
    const entries = occurrence.progress?.entries ?? [];
    for (const each of [story.failedCall ?? {}, ...periodsAndCalls, ...entries]) withoutHidden(each);
    // The request may be decided between the two calls. The next refresh then shows that.
    const asked =
      occurrence.approvalId &&
      (await call("ApprovalService.ListApprovals", { tenant, approvalId: occurrence.approvalId }).catch(() => null));
    const mayRaise = story.actions?.some((each) => kindOf(each) === "RAISE_BUDGET");
    const budgets = mayRaise ? await budgetsOf([{ tenant, cost: found.job?.cost }]) : [];
    return {
      ...found,
      budget: budgets.length === 1 ? budgets[0] : budgets.find(isSpent),
      of,
      isOperator: hasRole("OPERATOR"),
      approval: asked?.approvals?.[0],
      live: !number(occurrence.endedWallMs),
    };
  } catch (error) {
    if (error.status === 404) return { of };
    throw error;
  }
}

export function show(data, reload, _, redraw) {
  const { of, story, isOperator, occurrence: row } = data;
  const job = { tenant: of.tenant, name: of.job };
  document.title = `${story?.status ?? "Not found"} · ${of.job} · Tenure`;
  const path = h("p", null, h("a", { href: "#/jobs" }, "All jobs"), " / ", jobLink(job));
  if (!story)
    return [
      path,
      h("h1", { tabindex: -1 }, "This occurrence is not in the history"),
      h(
        "p",
        { class: "say" },
        "It may have run. A job keeps only its recent occurrences, so open ",
        jobLink(job),
        " for those.",
      ),
    ];
  if (memory.address !== location.hash)
    memory = { address: location.hash, opened: new Set(), pinned: new Set(), values: new Map() };
  const view = {
    ...data,
    ...memory,
    job,
    definition: data.job,
    row,
    succeeded: row.state === "OCCURRENCE_STATE_SUCCEEDED",
    reload,
    redraw,
    disclose: (...rest) => disclose(view, ...rest),
    callDetails: (...rest) => callDetails(view, ...rest),
  };
  const failed = !data.approval && story.failedCall;
  const callState = failed && (row.rejected ? "rejected" : stateOf(failed));
  const all = story.periods ?? [];
  const attempts = all.filter((each) => each.attempt);
  // A running or lost attempt can have reported calls whose cost is not yet charged to the occurrence.
  const spent = (unit) => Math.max(number(row.cost?.[unit]), sumCosts(attempts)[unit]);
  const pathHold = pathHolds(row) > 0 && row.progress.entries.find((entry) => entry.wholePath);
  const value = (title, content) => view.disclose(title, h("summary", null, title), content);
  const untilWallMs = number(row.endedWallMs) || data.wallMs;
  const totals = {
    Attempts: `${row.attempt ?? 0}`,
    Duration: attempts.length ? elapsed(untilWallMs - attempts[0].startedWallMs) : "–",
    Cost: spent("usdMicros") ? dollars(spent("usdMicros")) : "–",
    Tokens: spent("tokens") ? count(spent("tokens")) : "–",
  };
  return h(
    "div",
    { class: "occurrence", "data-key": location.hash },
    path,
    h(
      "div",
      { class: "top" },
      h(
        "div",
        null,
        h("div", { class: "title" }, h("h1", { tabindex: -1 }, of.job), outcome(row, story.status)),
        row.payloadExcerpt && h("p", { class: "excerpt" }, row.payloadExcerpt),
        row.group && h("p", null, groupLink(row)),
        h("p", { class: "soft" }, `Due ${fullTime(row.dueWallMs)}, `, renderTime(row.dueWallMs)),
      ),
      facts(totals),
    ),
    !story.status.toLowerCase().startsWith(story.explanation?.toLowerCase()) &&
      h("p", { class: "say" }, renderTimes(story.explanation)),
    row.inDoubt &&
      h(
        "p",
        { class: "note" },
        `${unconfirmed(row.inDoubt)}. It counts as spent until it is `,
        h("a", { href: "#/budgets" }, "settled"),
        ".",
      ),
    story.laterEffects && effectList("Warning", story.laterEffects),
    h(
      "div",
      { class: "verdict" },
      pathHold &&
        h(
          "div",
          { class: "cause held" },
          h("h2", null, describeHold(row).heading),
          h("p", { class: "callee" }, h("b", null, describe(pathHold))),
          pathHold.error && h("p", { class: "error" }, pathHold.error),
        ),
      failed &&
        h(
          "div",
          { class: `cause ${row.rejected ? "skipped" : shapeOf(failed)}` },
          h("h2", null, callState === "failed" ? "Failed call" : `Call ${callState}`),
          h("p", { class: "callee" }, callName(failed)),
          failed.error && h("p", { class: "error" }, failed.error),
        ),
      data.approval && h("div", { class: "cause held" }, h("h2", null, "Needs approval"), renderFacts(data.approval)),
      story.advice &&
        h(
          "div",
          { class: "advice" },
          h("h2", null, "What to do"),
          h("p", null, renderTimes(story.advice)),
          story.settleCommand && h("p", null, "If it was not billed: ", h("code", null, story.settleCommand)),
          h(
            "div",
            { class: "acts" },
            isOperator && canAct() && nextActions(view),
            link(data.job?.spec.runbookUrl ?? "", "Job runbook"),
          ),
        ),
      failed &&
        stateOf(failed) !== "deferred" &&
        h("div", { class: "evidence" }, evidence({ ...failed, traceback: story.shortTraceback })),
    ),
    story.notices?.map((each) => effectList("Notice", each)),
    !isOperator &&
      h(
        "p",
        { class: "note" },
        "Errors, arguments, results and buttons are for operators. To get them, run ",
        h("code", null, `tenure dashboard --tenant ${row.tenant} --at ${new URL(".", location).href}`),
        " and paste its link into this tab.",
      ),
    section("Timeline", null, periods(all, view)),
    isOperator &&
      (story.hasPayload || row.result) &&
      section(
        "Data",
        null,
        story.hasPayload && value("Payload", () => storedValue(view, "Payload", "")),
        row.result && value("Result", () => prepareValue(row.result)()),
      ),
  );
}

// An agent loop stores its model calls as steps.
const isStep = (each) => each.key && each.kind !== "CALL_KIND_EFFECT";

// Return the story's questions, and the buttons of its actions. The first is the primary one.
function nextActions(view) {
  const {
    row,
    reload,
    story: { questions = [], actions = [], afterwards },
  } = view;
  // Consecutive questions with the same notes show them once.
  const hasNewNotes = (question, at) => `${question.notes}` !== `${questions[at - 1]?.notes}`;
  return [
    questions.map((each, at) => renderQuestion(row, each, hasNewNotes(each, at), reload)),
    afterwards && h("p", { class: "soft" }, afterwards),
    actions
      .filter((action) => !action.blocked && kindOf(action) in DIALOGS)
      .filter((action) => CONDITIONS[kindOf(action)]?.(view, action) ?? true)
      .map((action) => button(`${action.label}…`, () => DIALOGS[kindOf(action)](view, action))),
  ];
}

const kindOf = (action) => action.kind?.replace("NEXT_ACTION_", "") ?? action.name;
// The actions that the operator role alone does not allow.
const CONDITIONS = {
  DECIDE_APPROVAL: ({ approval }) => Boolean(approval) && canDecide(approval),
  pause: ({ definition }) => canStop(definition ?? {}),
  END_SWITCH: ({ row }, action) => canResume({ tenant: row.tenant, switchId: action.subject }),
  RAISE_BUDGET: ({ budget }) => !budget || canChange(budget),
};
const DIALOGS = {
  SETTLE_OCCURRENCE: ({ row, reload }, action) => confirmAnswer(row, action, reload),
  DECIDE_APPROVAL: ({ approval, reload }, action) => decide(approval, action.label, reload),
  RETRY: ({ job, row, story, reload }, action) =>
    retry(job, row, reload, action.retryOccurrence.dropFromStep && story.lastInput),
  BACKFILL: ({ job, row, reload }, action) =>
    backfill(job, reload, { ...row, firstDueWallMs: action.backfillJob.fromWallMs }),
  TRIGGER: ({ job, reload }) => trigger(job, reload),
  INTERRUPT: ({ row, reload }) => interrupt(row, reload),
  pause: ({ job, reload }) => pause(job, reload),
  SETTLE_COST: () => location.assign("#/budgets"),
  END_SWITCH: async ({ row, reload }, action) =>
    resume(await getSwitch({ tenant: row.tenant, switchId: action.subject }), reload),
  RAISE_BUDGET: ({ budget, reload }) => (budget ? raise(budget, reload) : location.assign("#/budgets")),
};

const labelled = (title, content) => content && h("div", { "data-key": title }, h("h3", null, title), content);
// Python prints the innermost frame last, so its tracebacks start scrolled to the end.
const evidence = ({ arguments: given, traceback }) => [
  labelled("Arguments", given && block(formatJson(given))),
  labelled("Traceback", traceback && block(traceback, traceback.startsWith("Traceback") && "tail")),
];

// Render the details of an opened call. `place` identifies it on the timeline.
function callDetails(view, each, place) {
  const { row, job, isOperator, reload } = view;
  const question = view.story.questions?.find((one) => one.entry.key === each.key);
  const canRetryFromHere = isStep(each) && each.hasResult && row.canRetry && !row.rejected;
  const wasDropped = isStep(each) && view.succeeded && !row.canRetry;
  const whyNoResult = wasDropped
    ? "The results of steps are dropped once an occurrence has succeeded."
    : "No result is stored.";
  return h(
    "div",
    { class: "evidence" },
    h(
      "p",
      null,
      callName(each),
      h("span", { class: "soft" }, `, started ${elapsed(number(each.offsetMs))} into the attempt`),
    ),
    each.error && h("p", { class: "error" }, each.error),
    evidence(each),
    isOperator &&
      each.key &&
      (each.hasResult
        ? labelled("Stored result", storedValue(view, place, each.key))
        : h("p", { class: "soft" }, whyNoResult)),
    isOperator &&
      canAct() &&
      h(
        "div",
        { class: "acts" },
        question && answers(row, question, reload),
        canRetryFromHere && button("Retry from this step…", () => retry(job, row, reload, each), place),
      ),
  );
}

// Render a <details> element, whose content is built only while it is open.
function disclose({ opened, values, redraw }, place, summary, content) {
  function ontoggle({ target }) {
    if (target.open === opened.has(place)) return;
    if (target.open) opened.add(place);
    else opened.delete(place);
    values.delete(place);
    redraw();
  }
  return h(
    "details",
    { open: opened.has(place), "data-key": place, ontoggle },
    summary,
    opened.has(place) && content(),
  );
}

// Render a stored result, or the payload if `key` is empty. The first call fetches it, and redraws when it arrives.
function storedValue({ of, values, redraw }, place, key) {
  const note =
    (text, kind = "soft") =>
    () =>
      h("p", { class: kind }, text);
  if (!values.has(place)) {
    values.set(place, note("Loading…"));
    call("StoryService.GetStoredValue", { ...of, key })
      .then(
        ({ value }) => (value === undefined ? note("It is no longer stored.") : prepareValue(value)),
        (error) => note(error.message, "wrong"),
      )
      .then((render) => {
        values.set(place, render);
        redraw();
      });
  }
  return values.get(place)();
}

// The job view: the job's occurrences and their outcomes, its active runs, and its revisions with diffs.

import { backfill, getSwitch, interrupt, rollBack, stopButton, trigger } from "./actions.js";
import { call, canAct, hasRole, listAll } from "./api.js";
import { approvals } from "./approvals.js";
import { guideLink, repairButtons } from "./attention.js";
import { budgetUrl } from "./budgets.js";
import { button } from "./dialog.js";
import { differences } from "./differences.js";
import {
  author,
  capitalize,
  condition,
  facts,
  fullName,
  h,
  leaseUrl,
  link,
  nameSwitch,
  occurrenceUrl,
  outcome,
  recent,
  section,
  shownTenant,
  state,
} from "./dom.js";
import { doubtCount } from "./occurrence/doubts.js";
import { dueTime, listUrl, nameOccurrence, summarize } from "./occurrence/list.js";
import { switchList } from "./overview.js";
import { isResolved, splitClauses } from "./reasons.js";
import { retry } from "./retry.js";
import { cost, dayAndTime, duration, renderTime, renderTimes, unconfirmed } from "./units.js";
import { prepareValue } from "./values.js";

export async function load(tenant, name) {
  try {
    return await loadJob(tenant, name);
  } catch (error) {
    // The audit log does not say whether a switch was for a job or a lease, so its links can lead here with either.
    if (error.status === 404) {
      const { leases = [] } = await call("LeaseService.ListLeases", { tenant, prefix: name, pageSize: 1 });
      if (leases[0]?.name === name) location.replace(leaseUrl(name));
    }
    throw error;
  }
}

async function loadJob(tenant, name) {
  const of = { tenant, name };
  const [
    { job },
    { occurrences = [], nextPageToken: hasOlder },
    { revisions = [] },
    runs,
    upcoming,
    overview,
    pending,
    { occurrences: held = [] },
  ] = await Promise.all([
    call("JobService.GetJob", of),
    call("JobService.ListOccurrences", { tenant, job: name, pageSize: 50 }),
    call("JobService.ListJobRevisions", of),
    listAll("JobService.ListRuns", { tenant, job: name }, "runs"),
    call("JobService.PreviewJob", { ...of, count: 3 }),
    call("OverviewService.GetOverview", { tenant, search: `${tenant}/${name}`, pageSize: 50 }),
    call("ApprovalService.ListApprovals", { tenant, job: name }),
    call("JobService.ListOccurrences", { tenant, job: name, heldOnly: true, pageSize: 50 }),
  ]);
  const summary = overview.jobs?.find((each) => each.name === name) ?? {
    ...of,
    revision: job.revision,
    workers: job.workers,
    recent: job.recent?.map((each) => each.state).reverse(),
    condition: "JOB_CONDITION_FINE",
  };
  const stoppedBy = job.switchId && (await getSwitch(job));
  return {
    job,
    stoppedBy,
    occurrences,
    hasOlder,
    revisions,
    runs,
    next: stoppedBy ? [] : (upcoming.due ?? []),
    summary,
    waiting: pending.approvals ?? [],
    waitingTotal: Number(pending.total ?? 0),
    held,
  };
}

export function show(
  { job, stoppedBy, occurrences, hasOlder, revisions, runs, next, summary, waiting, waitingTotal, held },
  reload,
) {
  document.title = `${job.name} · Tenure`;
  const { spec } = job;
  const total = (name) => Number(job[`${name}Total`] ?? 0);
  const wanted = total("succeeded") + total("failed") + total("missed") + total("unknown");
  const hasEnded = wanted + total("skipped") + total("cancelled") > 0;
  const totals = {
    "Last success": renderTime(summary.lastSuccessWallMs, "never"),
    "Next due": spec.enabled === false ? "disabled" : renderTime(job.nextDueWallMs),
    Succeeded: wanted ? `${total("succeeded")} of ${wanted}` : "–",
    Agents: `${job.workers ?? 0}`,
  };
  if (stoppedBy) totals["Next due"] = nameSwitch(job.switchMode).toLowerCase();
  const about = { "Free slots": `${job.freeSlots ?? 0}` };
  if (spec.protected) about.Protected = "Only operators can change it";
  if (job.cost)
    Object.assign(about, {
      "Cost of last run": cost(job.cost.last),
      "Total cost": cost(job.cost.total) + unconfirmed(job.cost.inDoubt, "; "),
    });
  if (job.cost?.budgets)
    about.Budget = job.cost.budgets.map((name, at) => [at > 0 && ", ", h("a", { href: budgetUrl(name) }, name)]);
  // This view has its own buttons for these.
  const actions = summary.problem?.actions.filter((each) => !["backfill", "resume"].includes(each.name)) ?? [];
  const alone = { example: summary, count: 1, jobPrefix: job.name };
  const [repair, ...alternatives] = repairButtons(actions, { job: summary, group: alone }, fullName(job), reload);
  const retryAll = actions.find((each) => each.name === "retry_all")?.command;
  // Do not offer a trigger or a backfill while an occurrence is held, because either could repeat its effects.
  const mayRun = !stoppedBy && !held.length && !occurrences.some(doubtCount);
  const runButtons = mayRun && [
    canAct() && button("Backfill a period…", () => backfill(job, reload)),
    canAct("AGENT") && button("Run now…", () => trigger(job, reload)),
  ];
  return [
    h("p", null, h("a", { href: "#/jobs" }, "All jobs"), shownTenant(job.tenant) && ` / ${job.tenant}`),
    h(
      "div",
      { class: "job-head" },
      h(
        "div",
        { class: "top" },
        h(
          "div",
          null,
          h(
            "div",
            { class: "title" },
            h("h1", { tabindex: -1 }, job.name),
            condition({ ...summary, awaitingApproval: waitingTotal }),
          ),
          spec.owner && h("p", { class: "soft" }, `Owner: ${spec.owner}`),
        ),
        facts(totals),
      ),
      summary.explanation && describeProblem(summary),
      retryAll && h("p", { class: "soft" }, "To retry all held events in order: ", h("code", null, retryAll)),
      h(
        "div",
        { class: "acts" },
        repair && h("span", { class: "primary" }, repair),
        alternatives,
        stopButton(job, reload, fullName(job), spec.protected ? "OPERATOR" : "AGENT"),
        runButtons,
        summary.problem && guideLink(summary.problem),
        link(spec.runbookUrl, "Job runbook"),
      ),
    ),
    stoppedBy && switchList([stoppedBy], 1, reload),
    waiting.length > 0 && approvals(waiting, waitingTotal, reload),
    h(
      "div",
      { class: "columns with-aside" },
      section(
        "Occurrences",
        recent(summary),
        h("ol", { class: "due" }, occurrenceList(job, occurrences, held, revisions, next, reload)),
        !occurrences.length &&
          h("p", { class: "soft pages" }, hasEnded ? "Its history has expired or was evicted." : "It has not run yet."),
        hasOlder &&
          h(
            "p",
            { class: "soft pages" },
            "Older occurrences are not shown. ",
            h("a", { href: listUrl({ job: job.name }) }, "List them all"),
          ),
      ),
      h(
        "div",
        null,
        runs.length > 0 && activeRuns(runs, reload),
        definition(job, about),
        revisionList(job, revisions, reload),
      ),
    ),
  ];
}

// The summary is the caveat, which counts all unsettled work, or else the explanation's first clause.
function describeProblem({ caveat, explanation, otherwise }) {
  return h(
    "details",
    { class: "say" },
    h("summary", null, renderTimes(capitalize(caveat ?? splitClauses(explanation)[0]))),
    h(
      "p",
      { class: "more" },
      h("span", null, renderTimes(capitalize(explanation)), ". If no one acts: ", renderTimes(otherwise), "."),
    ),
  );
}

// List upcoming and past occurrences, newest first, interleaved with the changes to the job's definition.
function occurrenceList(job, occurrences, held, revisions, next, reload) {
  const oldest = Number(occurrences.at(-1)?.dueWallMs ?? Infinity);
  const changed = revisions.filter((each) => Number(each.wallMs) >= oldest);
  const when = (wallMs) => h("div", { class: "when" }, renderTime(wallMs));
  const revisionRow = (each) =>
    h(
      "li",
      { class: "soft" },
      h("span", null, `Revision ${each.revision}`),
      h(
        "div",
        { class: "story" },
        h(
          "span",
          null,
          `Applied by ${author(each.identity, each.actor)}`,
          each.reason && [": ", h("q", null, each.reason)],
        ),
      ),
      when(each.wallMs),
    );
  // Each row is paired with the time by which it is sorted.
  const rows = [
    ...next.map((each) => [
      each.dueWallMs,
      h(
        "li",
        { class: "soft" },
        h("span", null, "Upcoming"),
        h("div", { class: "story" }, `Due ${dayAndTime(each.dueWallMs)}`),
        when(each.dueWallMs),
      ),
    ]),
    ...occurrences.map((row) => [row.dueWallMs, occurrenceRow(job, row, held, reload)]),
    ...changed.map((each) => [each.wallMs, revisionRow(each)]),
  ];
  return rows.sort(([one], [other]) => Number(other) - Number(one)).map(([, row]) => row);
}

const BACKFILLABLE = ["MISSED", "SKIPPED", "FAILED", "CANCELLED"];

function occurrenceRow(job, row, held, reload) {
  const subject = nameOccurrence(row);
  const hasNotSucceeded = BACKFILLABLE.includes(row.state.replace("OCCURRENCE_STATE_", "")) && !row.rejected;
  const isDueTimeHeld = held.some((each) => each.dueWallMs === row.dueWallMs);
  const canBackfill = !row.canRetry && hasNotSucceeded && !Number(row.sequence) && !isDueTimeHeld;
  const repeats = job.spec.delivery === "DELIVERY_AT_MOST_ONCE" && row.mayHaveStarted;
  const needsOperator = !/_(FAILED|MISSED)$/.test(row.state) || row.held || repeats || isResolved(row);
  const retryRole = needsOperator ? "OPERATOR" : "AGENT";
  const actions = [
    canAct(retryRole) && row.canRetry && !row.rejected && button("Retry…", () => retry(job, row, reload), subject),
    canAct() && row.held && button("Settle…", () => location.assign(occurrenceUrl(row)), subject),
    canAct() && canBackfill && button("Backfill…", () => backfill(job, reload, row), subject),
  ].filter(Boolean);
  return h(
    "li",
    { "data-key": subject },
    outcome(row),
    summarize(row),
    actions.length > 0 && h("div", { class: "acts" }, actions),
    dueTime(row),
  );
}

function definition({ spec, scheduleText }, about) {
  const [schedule, ...rules] = splitClauses(scheduleText);
  const { attemptsMax = 1 } = spec.retry ?? {};
  const hasOneAttempt = spec.delivery === "DELIVERY_AT_MOST_ONCE" || attemptsMax === 1;
  rules.push(
    hasOneAttempt ? "an occurrence gets one attempt" : `an occurrence gets up to ${attemptsMax} attempts`,
    `an attempt times out after ${duration(Number(spec.timeoutMs))}`,
  );
  return section(
    "Definition",
    null,
    h(
      "div",
      { class: "definition" },
      h("p", null, h("b", null, schedule)),
      spec.description && h("p", null, spec.description),
      h(
        "ul",
        { class: "soft" },
        rules.map((rule) => h("li", null, rule)),
      ),
      hasRole("AGENT") && spec.payload && [h("p", null, "Payload:"), prepareValue(spec.payload)()],
      facts(about),
    ),
  );
}

function activeRuns(runs, reload) {
  const rows = runs.map((run) =>
    h(
      "li",
      null,
      h("a", { href: occurrenceUrl(run) }, run.agent || run.sessionId),
      ` on ${run.host || "an unknown host"}, attempt ${run.attempt}, due `,
      renderTime(run.dueWallMs),
      `, ${duration(Number(run.remainingMs ?? 0))} left `,
      canAct() && button("Interrupt…", () => interrupt(run, reload), run.runId),
    ),
  );
  return section("Active runs", null, h("ul", { class: "runs" }, rows));
}

function revisionList(job, revisions, reload) {
  const rows = revisions.map((revision, index) => {
    const previous = revisions[index + 1];
    const rollBackButton =
      canAct() && button(`Roll back to ${revision.revision}…`, () => rollBack(job, revision.revision, reload));
    return h(
      "li",
      null,
      h("b", null, `Revision ${revision.revision}`),
      ", ",
      renderTime(revision.wallMs),
      ` by ${author(revision.identity, revision.actor)}`,
      revision.reason && [": ", h("q", null, revision.reason)],
      previous && h("div", { class: "diff" }, differences(previous.spec, revision.spec)),
      h("div", null, index === 0 ? state("fine", "Current") : rollBackButton),
    );
  });
  return section("Revisions", null, h("ol", { class: "revisions" }, rows));
}

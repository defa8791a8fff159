// The overview: what needs attention, then elections and jobs, then recent changes and the cluster.

import { resume, stopButton } from "./actions.js";
import { call, canAct } from "./api.js";
import { approvals } from "./approvals.js";
import { attentionList, withCommands } from "./attention.js";
import { changeList, timelineMarks } from "./changes.js";
import { cluster, countMissingAgents, events, summarizeCluster, teams } from "./cluster.js";
import { button } from "./dialog.js";
import {
  author,
  condition,
  describe,
  h,
  jobLink,
  leaseLink,
  link,
  occurrenceUrl,
  pluralize,
  recent,
  SWITCH_STATES,
  section,
  state,
  table,
} from "./dom.js";
import { leaseSection } from "./lease/list.js";
import { withoutHidden } from "./reasons.js";
import { timeline } from "./timeline.js";
import { now as clock, renderTime } from "./units.js";

const filter = { search: "", conditions: [], page: "", group: null };
const FILTERS = {
  All: [],
  "Needs attention": ["HELD", "FAILING", "MISSED", "LATE", "UNSERVED"],
  Stopped: ["STOPPED"],
  Running: ["RUNNING"],
};
// Longer lists of switches and deferred jobs are folded.
const ROWS_MAX = 5;

export async function load() {
  const conditions = filter.conditions.map((name) => `JOB_CONDITION_${name}`);
  return call("OverviewService.GetOverview", {
    search: filter.search,
    conditions,
    pageToken: filter.page,
    groupId: filter.group?.groupId,
    omitTroubled: true,
  });
}

const describeProblems = (count) => `${pluralize(count, "problem")} ${count === 1 ? "needs" : "need"} attention`;

// The cases and their order are those of `tenure status`.
function headline(now, problems, jobs) {
  if (!now.status.ready) return "Tenure is not ready";
  if (problems) return describeProblems(problems);
  if (now.switches) return "Some work is switched off";
  if (now.verdict.warnings) return "There are warnings";
  return jobs || now.leases ? "Nothing needs attention" : "No jobs yet";
}

export function show(now, reload) {
  // During an upgrade, a proxy can pass the call to an older node, which sends no verdict.
  now.verdict ??= { problems: now.attention?.length, warnings: now.status.warnings };
  const problems = Number(now.verdict.problems ?? 0);
  const pending = Number(now.approvalsTotal ?? 0);
  const total = (now.teams ?? []).reduce((sum, team) => sum + Number(team.jobs ?? 0), 0);
  document.title = problems ? `(${problems}) Tenure` : "Tenure";
  const showJobs = async (group) => {
    Object.assign(filter, { search: "", conditions: [], page: "", group });
    await reload();
    document.querySelector("table.jobs")?.closest("section").scrollIntoView();
  };
  const lately = timeline(now.teams ?? [], timelineMarks(now));
  return [
    h("h1", { tabindex: -1 }, headline(now, problems, total)),
    summary(now, problems),
    now.doubtfulSuccesses && doubtfulSuccesses(now.doubtfulSuccesses),
    !total &&
      !now.leases &&
      h(
        "p",
        { class: "soft" },
        "Define a job in a file and run ",
        h("code", null, "tenure job apply -f jobs.yaml"),
        ".",
      ),
    attentionList(now, showJobs, reload),
    pending > 0 && approvals(now.approvals, pending, reload),
    now.switches?.length > 0 && switchList(now.switches, now.switchesTotal, reload),
    now.leases && leaseSection(now, reload),
    total > 0 && jobs(now, reload),
    now.postponed?.length > 0 && deferredList(now.postponed, now.postponedTotal, reload),
    h(
      "div",
      { class: "columns" },
      now.changes && section("Recent changes", null, changeList(now.changes)),
      lately && section("Last three hours", null, lately),
    ),
    h(
      "details",
      { class: "card cluster" },
      h("summary", null, summarizeCluster(now)),
      h("div", { class: "columns" }, h("div", null, cluster(now, reload)), h("div", null, teams(now), events(now))),
    ),
  ];
}

// Summarize the state of the fleet in a few sentences.
function summary(now, problems) {
  const totals = (now.attention ?? []).map((each) => each.text).join(", ");
  const switches = Number(now.switchesTotal ?? 0);
  const missing = (now.teams ?? []).reduce((sum, team) => sum + countMissingAgents(team), 0);
  return [
    !now.status.ready && h("p", { class: "wrong" }, now.status.notReadyReason),
    h("p", { class: "say" }, [
      !now.status.ready && problems > 0 && `${describeProblems(problems)}: `,
      totals && `${totals}. `,
      switches > 0 && `${switches.toLocaleString("en")} ${switches === 1 ? "switch is" : "switches are"} active. `,
      missing > 0 && h("b", null, `${pluralize(missing, "agent")} recently lost.`),
    ]),
    now.verdict.warnings?.map((text) => h("p", { class: "warning" }, h("b", null, "Warning: "), withCommands(text))),
  ];
}

function doubtfulSuccesses({ text, jobsTotal, latest }) {
  const unlisted = jobsTotal - new Set(latest.map((row) => `${row.tenant}/${row.job}`)).size;
  const rows = latest.map((row) =>
    h(
      "li",
      null,
      jobLink({ tenant: row.tenant, name: row.job }),
      " succeeded ",
      renderTime(row.endedWallMs),
      ` with ${row.text}: ${describe(withoutHidden(row))}. `,
      row.inHistory
        ? h("a", { href: occurrenceUrl(row) }, "Open the occurrence")
        : "The occurrence has left the history.",
    ),
  );
  return h(
    "details",
    { class: "doubtful soft", "data-key": "doubtful" },
    h("summary", null, text),
    h("ul", null, rows, unlisted > 0 && h("li", null, `${unlisted.toLocaleString("en")} more are not listed here.`)),
  );
}

// Show the first rows, and fold the rest. `total` also counts those that the API has not listed.
function foldedList(rows, total) {
  const rest = rows.slice(ROWS_MAX);
  const unlisted = Number(total) - rows.length;
  return [
    h("ul", null, rows.slice(0, ROWS_MAX)),
    rest.length > 0 &&
      h(
        "details",
        { class: "pages" },
        h("summary", null, `${(Number(total) - ROWS_MAX).toLocaleString("en")} more`),
        h("ul", null, rest),
        unlisted > 0 && h("p", { class: "soft" }, `${unlisted.toLocaleString("en")} more are not listed here.`),
      ),
  ];
}

function deferredList(jobs, total, reload) {
  const rows = jobs.map((job) =>
    h(
      "li",
      { class: "need" },
      h("div", null, state("fine", "Deferred")),
      h("div", null, jobLink(job), h("div", { class: "soft" }, "owner ", job.owner)),
      h(
        "div",
        null,
        h("p", null, job.postponedBy),
        h(
          "p",
          { class: "soft" },
          "The next attempt starts ",
          renderTime(job.postponedUntilWallMs),
          ". A deferral does not count as an attempt.",
        ),
      ),
      h("div", { class: "acts" }, !job.cause && stopButton(job, reload), link(job.runbookUrl, "Job runbook")),
    ),
  );
  return section("Deferred", null, foldedList(rows, total));
}

function switchTarget({ tenant, job: name, ofLease }) {
  if (!name) return h("b", null, tenant ? `all jobs of ${tenant}` : "the whole fleet");
  return ofLease ? leaseLink({ tenant, name }) : jobLink({ tenant, name });
}

function describeSwitch(each) {
  const skipped = !each.ofLease && `${pluralize(Number(each.suppressed ?? 0), "occurrence")} skipped so far. `;
  const cancelled =
    Number(each.cancelled) > 0 && `${pluralize(Number(each.cancelled), "queued occurrence")} cancelled. `;
  const expiry = Number(each.remainingMs)
    ? ["The switch expires ", renderTime(clock() + Number(each.remainingMs)), "."]
    : "The switch stays active until someone resumes.";
  return [skipped, cancelled, expiry];
}

function switchList(switches, total, reload) {
  const rows = switches.map((each) =>
    h(
      "li",
      { class: "need" },
      h(
        "div",
        null,
        state("stopped", SWITCH_STATES[each.mode.replace("SWITCH_MODE_", "")]),
        h("div", { class: "soft" }, renderTime(each.setWallMs)),
      ),
      h("div", null, switchTarget(each), h("div", { class: "soft" }, "by ", author(each.identity, each.actor))),
      h(
        "div",
        null,
        h("p", null, each.reason ? h("q", null, each.reason) : "No reason was given."),
        h("p", { class: "soft" }, describeSwitch(each)),
      ),
      h("div", { class: "acts" }, canAct() && button("Resume…", () => resume(each, reload), `switch ${each.switchId}`)),
    ),
  );
  return section("Stopped by a switch", null, foldedList(rows, total));
}

function jobs(now, reload) {
  const choose = (change) => {
    Object.assign(filter, { page: "" }, change);
    reload();
  };
  const isChosen = (conditions) => !filter.group && filter.conditions.join() === conditions.join();
  const filters = Object.entries(FILTERS).map(([name, conditions]) =>
    h(
      "button",
      {
        type: "button",
        "aria-pressed": String(isChosen(conditions)),
        onclick: () => choose({ conditions, group: null }),
      },
      name,
    ),
  );
  const search = h("input", {
    id: "search",
    type: "search",
    placeholder: "Find a job",
    "aria-label": "Find a job",
    value: filter.search,
    maxlength: 100,
    onchange: (event) => choose({ search: event.target.value }),
  });
  const rows = (now.jobs ?? []).map((job) => [
    condition(job),
    jobLink(job),
    job.scheduleText,
    recent(job),
    renderTime(job.lastSuccessWallMs, "never"),
    job.switchId ? "stopped" : renderTime(job.nextDueWallMs, job.disabled ? "disabled" : undefined),
    job.workers ?? h("b", { class: "unserved" }, "none"),
  ]);
  return section(
    "Jobs",
    h("div", { class: "tools" }, filters, search),
    filter.group &&
      h(
        "p",
        { class: "pages" },
        `Only the jobs of ${filter.group.example.tenant} with this cause: ${filter.group.summary}.`,
      ),
    table(
      [
        ["State"],
        ["Job"],
        ["Schedule", "wide"],
        ["Recent", "wide"],
        ["Last success", "wide"],
        ["Next due", "wide"],
        ["Agents", "wide"],
      ],
      rows,
      "jobs",
    ),
    !rows.length && h("p", { class: "soft pages" }, "No matching jobs."),
    rows.length < now.jobsTotal &&
      h(
        "p",
        { class: "pages" },
        `${rows.length} of ${pluralize(Number(now.jobsTotal ?? 0), "job")} `,
        filter.page && h("button", { type: "button", onclick: () => choose({}) }, "First page"),
        now.nextPageToken &&
          h("button", { type: "button", onclick: () => choose({ page: now.nextPageToken }) }, "Next page"),
      ),
  );
}

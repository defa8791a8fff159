// The overview: what needs attention, then elections, recent changes and the cluster.

import { canResume, resume, stopButton } from "./actions.js";
import { call } from "./api.js";
import { approvals } from "./approvals.js";
import { attentionList, withCommands } from "./attention.js";
import { changeList, timelineMarks } from "./changes.js";
import { cluster, countMissingAgents, events, summarizeCluster, teams } from "./cluster.js";
import { button } from "./dialog.js";
import {
  author,
  describe,
  foldedList,
  h,
  jobLink,
  jobsUrl,
  leaseLink,
  link,
  occurrenceUrl,
  ofTenant,
  pluralize,
  section,
  state,
  switchState,
} from "./dom.js";
import { leaseSection } from "./lease/list.js";
import { withoutHidden } from "./reasons.js";
import { timeline } from "./timeline.js";
import { now as clock, renderTime } from "./units.js";

export const load = () => call("OverviewService.GetOverview", { pageSize: 1 });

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
  const problems = Number(now.verdict.problems ?? 0);
  const pending = Number(now.approvalsTotal ?? 0);
  const total = (now.teams ?? []).reduce((sum, team) => sum + Number(team.jobs ?? 0), 0);
  document.title = problems ? `(${problems}) Tenure` : "Tenure";
  const showJobs = (group) => location.assign(jobsUrl(group.groupId));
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
  const switches = Number(now.switchesTotal ?? 0);
  const missing = (now.teams ?? []).reduce((sum, team) => sum + countMissingAgents(team), 0);
  return [
    !now.status.ready && h("p", { class: "wrong" }, now.status.notReadyReason),
    h("p", { class: "say" }, [
      !now.status.ready && problems > 0 && `${describeProblems(problems)}. `,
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
  if (!name) return h("b", null, tenant ? `all jobs${ofTenant(tenant)}` : "the whole fleet");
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

export function switchList(switches, total, reload) {
  const rows = switches.map((each) =>
    h(
      "li",
      { class: "need" },
      h("div", null, switchState(each.mode), h("div", { class: "soft" }, renderTime(each.setWallMs))),
      h("div", null, switchTarget(each), h("div", { class: "soft" }, "by ", author(each.identity, each.actor))),
      h(
        "div",
        null,
        h("p", null, each.reason ? h("q", null, each.reason) : "No reason was given."),
        h("p", { class: "soft" }, describeSwitch(each)),
      ),
      h(
        "div",
        { class: "acts" },
        canResume(each) && button("Resume…", () => resume(each, reload), `switch ${each.switchId}`),
      ),
    ),
  );
  return section("Stopped by a switch", null, foldedList(rows, total));
}

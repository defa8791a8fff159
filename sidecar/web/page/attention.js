// The list of what needs a person: nodes, budgets, elections, replicas, and one row for each cause among the jobs.

import { jobRepairs, releaseLease, retireElection, stopButton } from "./actions.js";
import { call, canAct } from "./api.js";
import { describeUsage, raise } from "./budgets.js";
import { button, confirmAction } from "./dialog.js";
import {
  capitalize,
  condition,
  h,
  jobLink,
  leaseLink,
  link,
  pluralize,
  problemOf,
  problemState,
  replica,
  section,
  state,
} from "./dom.js";
import { workLink } from "./occurrence/list.js";
import { settleGroup } from "./occurrence/selection.js";
import { withoutHidden } from "./reasons.js";
import { describeRejections, listMembers, retryGroup, sendAll } from "./retry.js";
import { number, renderTime, renderTimes } from "./units.js";

// The section of the on-call page for each cause. Every other cause keeps a job from running on time.
const SECTIONS = {
  HELD: "#/oncall/occurrences-are-held",
  FAILED: "#/oncall/occurrences-failed",
  AUTOMATIC_PAUSE: "#/oncall/occurrences-failed",
  BUDGET_EXHAUSTED: "#/oncall/a-budget-is-exhausted",
};
const whatToDo = (href) => h("a", { href }, "What to do");
export const runbookLink = ({ cause }) =>
  cause && whatToDo(SECTIONS[cause.replace("JOB_CAUSE_", "")] ?? "#/oncall/a-job-is-late-or-did-not-run");

const budgetName = (tenant, name) => (tenant ? `${tenant}/${name}` : name);
// Return the full name of the budget that blocks the group, if there is one.
const budgetOf = (group) => group.budget && budgetName(group.fleetBudget ? "" : group.example.tenant, group.budget);

// `showJobs(group)` restricts the table of all jobs to one group.
export function attentionList(
  {
    attention = [],
    groups = [],
    verdict,
    approvals,
    nodes = [],
    budgets = [],
    troubledElections = [],
    sickReplicas = [],
    status,
  },
  showJobs,
  reload,
) {
  const named = (kind) => attention.find((each) => each.kind === `ATTENTION_KIND_${kind}`)?.names ?? [];
  const findBudget = (name) => budgets.find((each) => budgetName(each.tenant, each.name) === name);
  // A budget that blocks a group of jobs is shown in that group's row.
  const hasGroup = (name) => groups.some((group) => budgetOf(group) === name);
  const rows = [
    ...nodes.filter((node) => named("NODES").includes(node.nodeId)).map((node) => nodeRow(node, nodes, status)),
    ...named("BUDGETS")
      .filter((name) => !hasGroup(name))
      .map((name) => budgetRow(name, findBudget(name), reload)),
    ...troubledElections.map((lease) => electionRow(lease, reload)),
    ...sickReplicas.map(replicaRow),
    ...groups.map((group, index) => groupRow(group, index, findBudget(budgetOf(group)), showJobs, reload)),
  ];
  // The approvals are one problem, and have their own section.
  const unlisted = number(verdict?.problems) - rows.length - (approvals ? 1 : 0);
  const hidden =
    unlisted > 0 &&
    h(
      "span",
      { class: "soft" },
      `${pluralize(unlisted, "more problem")} not shown. See the lists of jobs, leases and budgets.`,
    );
  return rows.length > 0 && section("Needs attention", hidden, h("ul", { class: "attention" }, rows));
}

const soft = (...text) => h("div", { class: "soft" }, text);

// Render a problem as one sentence, its error, the work that it concerns, and one action. The rest is folded.
// Without a `repair` button, the action is the `guide` to the on-call page.
const row = ({ key, kind = "", status, sentence, error, work, repair, guide, details, others }) =>
  h(
    "li",
    { class: `problem ${kind}`, "data-key": key },
    status,
    h("div", null, h("p", { class: "sentence" }, sentence), evidence(error), work && h("p", { class: "work" }, work)),
    h("div", { class: "primary" }, repair || guide),
    h(
      "details",
      null,
      h("summary", null, "Details"),
      h("div", { class: "more" }, details, h("div", { class: "acts" }, others, repair && guide)),
    ),
  );

const since = (wallMs) => number(wallMs) > 0 && h("span", null, renderTime(wallMs));

function describeMajority(nodes, { members = [], ready }) {
  const voters = nodes.filter((node) => !members.some((each) => each.nodeId === node.nodeId && !each.voter));
  const up = voters.filter((each) => each.connected && !each.cannotVote).length;
  const count = `${up} of ${pluralize(voters.length, "voter")} up`;
  if (2 * up <= voters.length) return `${count}: work stops without a majority`;
  // Only a ready node knows that a leader has a majority.
  return ready ? `${count}: work continues` : count;
}

const describeUnreachable = ({ unreachableReason }) =>
  unreachableReason ? `unreachable: ${unreachableReason}` : "unreachable";

const nodeRow = (node, nodes, status) =>
  row({
    key: `node ${node.nodeId}`,
    status: state("failing", "Unavailable"),
    sentence: `Node ${node.nodeId} is ${node.connected ? `not ready: ${node.notReadyReason}` : describeUnreachable(node)}.`,
    work: describeMajority(nodes, status),
    guide: whatToDo("#/oncall/a-node-is-down"),
    details: [
      !node.connected && h("p", null, "Check its machine and its network, and start its sidecar if it has stopped."),
      node.heardWallMs && soft("Its last report was ", renderTime(node.heardWallMs), "."),
    ],
  });

const raiseButton = (budget, subject, reload) =>
  canAct() && budget && button("Raise the budget…", () => raise(budget, reload), subject);
const budgetsLink = () => h("a", { href: "#/budgets" }, "Budgets");

const budgetRow = (name, budget, reload) =>
  row({
    key: `budget ${name}`,
    status: state("late", "Exhausted"),
    sentence: `The budget ${name} is exhausted.`,
    repair: raiseButton(budget, name, reload),
    guide: whatToDo(SECTIONS.BUDGET_EXHAUSTED),
    details: budget && describeUsage(budget),
    others: budgetsLink(),
  });

export const withCommands = (text) =>
  text.split(/`(tenure .*?)`(?=$|, )/).map((part, index) => (index % 2 ? h("code", null, part) : part));
const evidence = (text) => text && h("p", { class: "error" }, text);

// Return what to do about an election's problem, and the button for that if there is one.
function adviseOnElection(lease, reload) {
  const subject = `the election ${lease.tenant}/${lease.name}`;
  if (problemOf(lease) === "FAILING" && lease.holders)
    return ["See whether the current term lasts. If it fails too, fix the cause or roll back the agents."];
  if (problemOf(lease) === "FAILING") return ["Fix the cause, or roll back the agents. They keep trying."];
  if (problemOf(lease) === "STALLED") {
    const restart = `Restart that process${lease.holders?.[0].pid ? ` (pid ${lease.holders[0].pid})` : ""}, which may need SIGKILL`;
    if (!lease.holders || !lease.waiterCount || lease.switchId) return [`${restart}. No standby can take over now.`];
    return [
      `${restart}. Or release its lease so that a standby leads.`,
      button("Release…", () => releaseLease(lease, lease.holders[0], reload), subject),
    ];
  }
  if (lease.holderCount || lease.waiterCount || lease.delayedUntilMs)
    return ["Restart the replicas that hold the lease or wait for it."];
  return ["Start a replica, or retire the election.", button("Retire…", () => retireElection(lease, reload), subject)];
}

const ELECTION_PROBLEMS = {
  NO_LEADER: "has no leader",
  STALLED: "has a stalled leader",
  FAILING: "has leaders that keep failing",
};

export function electionRow(lease, reload) {
  const { spec = {}, stall, terms = [], failedTerms, explanation, problemSinceWallMs } = lease.election;
  const [advice, action] = adviseOnElection(lease, reload);
  const failed =
    failedTerms &&
    !stall &&
    withoutHidden(terms.find((term) => /FAILED|STALLED|NOT_STARTED|SESSION_EXPIRED/.test(term.end)));
  return row({
    key: `election ${lease.tenant}/${lease.name}`,
    status: problemState(lease),
    sentence: ["The election ", leaseLink(lease), ` ${ELECTION_PROBLEMS[problemOf(lease)]}.`],
    error: stall ? withoutHidden(stall).detail : failed?.error,
    work: [h("span", null, spec.owner ? `owner ${spec.owner}` : "no owner"), since(problemSinceWallMs)],
    repair: canAct() && action,
    guide: whatToDo("#/oncall/a-leader-or-a-replica-is-sick"),
    details: [
      h("p", null, withCommands(capitalize(explanation))),
      failed && h("div", null, "Last failure: ", replica(failed.replica)),
      soft(advice),
    ],
    others: link(spec.runbookUrl, "Election runbook"),
  });
}

function replicaRow(sick) {
  const { tenant, stall, error, died } = withoutHidden(sick);
  const { agent, sessionId, host, pid } = sick.replica;
  const place = `on ${host || "an unknown host"}${pid ? ` (pid ${pid})` : ""}`;
  const job = sick.job ?? stall?.job;
  const work = stall?.lease ? leaseLink({ tenant, name: stall.lease }) : job && jobLink({ tenant, name: job });
  return row({
    key: `replica ${sick.replica.sessionId} ${sick.handler ?? stall?.lease ?? job}`,
    status: stall ? state("late", "Stuck") : state("failing", died ? "Dying" : "Failing"),
    sentence: died
      ? `The replicas of ${agent || "an agent"} keep dying in their runs, most recently ${place}.`
      : `Replica ${agent || sessionId} ${place} ${stall ? "is stuck" : "keeps failing"}.`,
    error: error ?? withoutHidden(stall)?.detail,
    work: [work ?? h("span", null, tenant), since(sick.sinceWallMs)],
    guide: whatToDo("#/oncall/a-leader-or-a-replica-is-sick"),
    details: [
      h("p", null, sick.explanation),
      h("p", null, replica(sick.replica)),
      soft(
        died
          ? "Look for crashes or out-of-memory kills in that host's logs."
          : stall
            ? "Restart that process, which may need SIGKILL."
            : "Fix the error's cause, or stop that process.",
      ),
    ],
  });
}

// Return the buttons that repair a group, best first. A group of one job gets that job's own buttons.
function groupRepairs(group, subject, reload) {
  if (!canAct()) return [];
  const job = group.example;
  const action = (text, onclick) => button(text, onclick, subject);
  const isMany = group.count > 1 || group.occurrences > 1;
  const forAll = group.doubt
    ? action("Review and settle…", () => settleGroup(group, reload))
    : group.retryState && action("Retry all…", () => retryGroup(group, reload));
  if (number(group.count) === 1) return jobRepairs(job, reload, subject, isMany && forAll);
  return [job.cause === "JOB_CAUSE_AUTOMATIC_PAUSE" && action("Resume all…", () => resumeGroup(group, reload)), forAll];
}

// Render the row for the jobs that share one cause.
function groupRow(group, index, budget, showJobs, reload) {
  const job = group.example;
  const count = Number(group.count);
  const jobs = count > 1 ? `${pluralize(count, "job")} of ${job.tenant}` : `${job.tenant}/${job.name}`;
  const subject = `${jobs}, cause ${index + 1}`;
  const [repair, ...alternatives] = [
    raiseButton(budget, subject, reload),
    ...groupRepairs(group, subject, reload),
  ].filter(Boolean);
  const andMore = (more) => more > 0 && ` and ${more.toLocaleString("en")} more`;
  const { exampleError } = withoutHidden(group);
  // The job's explanation is about one occurrence, so omit it where it would bury an error that many have in common.
  const hasSharedError = exampleError && group.occurrences > 1;
  const effect = group.exampleDetail && `${group.doubt.function ?? "an effect"} (${group.exampleDetail})`;
  const payloadExcerpt = [job.payloadExcerpt, effect].filter(Boolean).join(": ");
  const owners = group.owners > 1 ? `${group.owners} owners` : job.owner && `Owner: ${job.owner}`;
  return row({
    key: group.groupId,
    kind: count > 1 ? "group" : "",
    status: condition(job),
    sentence: renderTimes(group.sentence),
    work: [
      h(
        "span",
        null,
        job.dueWallMs && [workLink({ ...job, job: job.name, payloadExcerpt }), " in "],
        jobLink(job),
        andMore((number(group.occurrences) || count) - 1),
      ),
      since(group.sinceWallMs),
    ],
    repair,
    guide: runbookLink(job),
    details: [
      count > 1 &&
        h(
          "p",
          null,
          "Jobs: ",
          jobLink(job),
          group.names.slice(1).map((name) => [", ", jobLink({ ...job, name })]),
          andMore(count - group.names.length),
        ),
      evidence(exampleError),
      !group.doubt &&
        !hasSharedError &&
        job.explanation &&
        h("p", null, renderTimes(count > 1 ? `${job.name}: ${job.explanation}` : capitalize(job.explanation)), "."),
      budget && describeUsage(budget),
      soft("If no one acts: ", renderTimes(job.otherwise), ". ", owners && `${owners}.`),
    ],
    others: [
      alternatives,
      count > 1 ? button("Show jobs", () => showJobs(group), subject) : stopButton(job, reload, subject),
      group.budget && budgetsLink(),
      link(job.runbookUrl, "Job runbook"),
    ],
  });
}

function resumeGroup(group, reload) {
  let jobs = [];
  confirmAction({
    question: `Resume ${pluralize(Number(group.count), "job")} of ${group.example.tenant}?`,
    submitLabel: "Resume all",
    reload,
    preview: async () => {
      jobs = await listMembers(group);
      if (!jobs.length) throw new Error("Nothing can be resumed: the group has changed in the meantime.");
      return [
        `The automatic pause of ${pluralize(jobs.length, "job")} will end, and the queued work will start.`,
        "The occurrences that failed are not retried. A job that keeps failing is paused again.",
      ];
    },
    perform: async (by, _, progress) => {
      const rejections = await sendAll(
        jobs,
        (job, index) =>
          call("SwitchService.ClearSwitch", {
            ...by,
            requestId: `${by.requestId}-${index}`,
            tenant: job.tenant,
            switchId: job.switchId,
          }),
        progress,
      );
      return `${pluralize(jobs.length - rejections.length, "job")} resumed.${describeRejections(rejections)}`;
    },
  });
}

// Renders the overview's problems. Their order, wording and repairs are decided in sidecar/story/problems.

import { backfill, canStop, pause, releaseLease, resume, retireElection, rollBack, stopButton } from "./actions.js";
import { call, canAct, canChange } from "./api.js";
import { describeUsage, raise } from "./budgets.js";
import { button, confirmAction } from "./dialog.js";
import {
  capitalize,
  fullName,
  HELD,
  h,
  jobLink,
  leaseLink,
  link,
  occurrenceUrl,
  ofTenant,
  pluralize,
  section,
  shownTenant,
  state,
} from "./dom.js";
import { confirmAnswer } from "./occurrence/doubts.js";
import { workLink } from "./occurrence/list.js";
import { settleGroup } from "./occurrence/selection.js";
import { describeRejections, listMembers, retry, retryGroup, sendAll } from "./retry.js";
import { number, renderTime, renderTimes } from "./units.js";

// What the button of each action does.
const HANDLERS = {
  retry: ({ job }, reload) => retry(job, job, reload),
  retry_all: ({ group }, reload) => retryGroup(group, reload),
  settle: ({ job }) => location.assign(occurrenceUrl({ ...job, job: job.name })),
  review: ({ group }, reload) => settleGroup(group, reload),
  pause: ({ job }, reload) => pause(job, reload),
  resume: ({ job }, reload) =>
    resume({ ...job, job: job.name, scope: "SWITCH_SCOPE_JOB", mode: "SWITCH_MODE_PAUSE" }, reload),
  resume_all: ({ group }, reload) => resumeGroup(group, reload),
  backfill: ({ job }, reload) => backfill(job, reload),
  roll_back: ({ job }, reload) => rollBack(job, 0, reload),
  raise: ({ budget }, reload) => raise(budget, reload),
  release: ({ lease }, reload) => releaseLease(lease, lease.holders[0], reload),
  retire: ({ lease }, reload) => retireElection(lease, reload),
  done: settleKey,
  redo: settleKey,
};
// The actions that the operator role alone does not allow.
const CONDITIONS = { pause: ({ job }) => canStop(job), raise: ({ budget }) => canChange(budget ?? {}) };
// Every other state has the icon "late".
const SHAPES = {
  node: "failing",
  failing: "failing",
  dying: "failing",
  held: "held",
  missed: "missed",
  unserved: "unserved",
  "no leader": "unserved",
};

const SUMMARIES = { node: "Node unavailable", "no leader": "No leader" };

// `about` has the job, group, lease or budget to act on. `subject` completes the buttons' accessible names.
export const repairButtons = (actions, about, subject, reload) =>
  actions
    .filter(({ name }) => name in HANDLERS && (CONDITIONS[name]?.(about) ?? canAct()))
    .map((action) => button(`${action.label}…`, () => HANDLERS[action.name](about, reload, action), subject));

function settleKey(_, reload, action) {
  confirmAnswer({}, action, reload, { entry: { name: action.resolveRecord.key } });
}

export const guideLink = ({ guide }) => h("a", { href: `#/oncall/${guide.split("#")[1]}` }, "What to do");

export const withCommands = (text) =>
  text.split(/`(tenure .*?)`(?=$|, )/).map((part, index) => (index % 2 ? h("code", null, part) : part));

// `showJobs(group)` lists the jobs of one group.
export function attentionList(now, showJobs, reload) {
  const rows = (now.problems ?? []).map((problem, index) => problemRow(problem, index + 1, now, showJobs, reload));
  const unlisted = number(now.verdict?.problems) - rows.length;
  const totals = now.attention?.map((each) => each.text).join(", ");
  const rest =
    unlisted > 0 &&
    h("p", { class: "soft pages" }, `${pluralize(unlisted, "more problem")} not shown. In all: ${totals}.`);
  return (rows.length > 0 || rest) && section("Needs attention", null, h("ul", { class: "attention" }, rows), rest);
}

// Return the overview's entries that a problem refers to.
function findSubjects({ kind, tenant, name, groupId, actions }, now) {
  const group = now.groups?.find((each) => each.groupId === groupId);
  return {
    group,
    job: group?.example,
    lease: kind === "election" && now.troubledElections.find((each) => each.tenant === tenant && each.name === name),
    budget: now.budgets?.find((each) => actions.some(({ subject }) => subject === `${each.tenant ?? ""}/${each.name}`)),
  };
}

// Return a problem's few words in bold, and the text that follows them.
function summarize({ kind, state: what, sentence, parts }, group) {
  if (group?.headline) {
    const [summary, rest] = group.headline.split(/[:;] (.*)/s);
    return [group.count > 1 ? summary : `${fullName(group.example)}: ${summary}`, rest];
  }
  if (!group) return [SUMMARIES[what] ?? `${capitalize(kind)}${parts ? "s" : ""} ${what}`, sentence];
  return [`${pluralize(number(group.count), "job")} ${what === "unserved" ? "without an agent" : what}`, sentence];
}

// Render a problem as a summary, its error, the work that it concerns, and one action. The rest is folded.
function problemRow(problem, position, now, showJobs, reload) {
  const about = findSubjects(problem, now);
  const { group, job, budget } = about;
  const isOfMany = group?.count > 1;
  const name = job && (isOfMany ? `${group.count} jobs${ofTenant(job.tenant)}` : fullName(job));
  const subject = `${name ?? problem.name ?? problem.kind}, problem ${position}`;
  const buttons = repairButtons(problem.actions, about, subject, reload);
  // Neither answer about a key is the better one, so both are shown.
  const [repair, ...alternatives] = problem.kind === "key" && buttons.length ? [buttons] : buttons;
  const briefError = group?.briefError ?? problem.error;
  const [summary, sentence = ""] = summarize(problem, group);
  const parts = problem.parts?.map((part, at) => problemRow(part, `${position}.${at + 1}`, now, showJobs, reload));

  const details = [
    group?.headline && h("p", null, renderTimes(problem.sentence)),
    problem.errorInSentence && problem.error && h("p", { class: "error" }, problem.error),
    problem.facts?.map(({ label, text }) => h("p", null, `${capitalize(label)}: `, renderTimes(text ?? ""))),
    budget && describeUsage(budget),
    problem.owner && h("p", { class: "soft" }, `Owner: ${problem.owner}`),
    problem.actions.map(({ command }) => command && h("code", null, command)),
  ];
  const others = [
    alternatives,
    job && (isOfMany ? button("Show jobs", () => showJobs(group), subject) : stopButton(job, reload, subject)),
    problem.kind.startsWith("budget") && h("a", { href: "#/budgets" }, "Budgets"),
    link(problem.runbookUrl, job ? "Job runbook" : "Election runbook"),
    repair && guideLink(problem),
  ];
  return h(
    "li",
    {
      class: isOfMany ? "problem group" : "problem",
      "data-key": problem.groupId ?? `${problem.kind} ${problem.name ?? problem.work}`,
    },
    state(SHAPES[problem.state] ?? "late", problem.state === "held" ? HELD : capitalize(problem.state)),
    h(
      "div",
      null,
      h("p", { class: "lead" }, h("b", null, summary), " ", h("span", { class: "sentence" }, renderTimes(sentence))),
      briefError && h("p", { class: "gist" }, briefError),
      problem.advice && h("p", { class: "soft" }, problem.advice),
      describeWork(problem, about),
    ),
    h("div", { class: "primary" }, repair ?? guideLink(problem)),
    h(
      "details",
      null,
      h("summary", null, "Details"),
      parts && h("ul", null, parts),
      h("div", { class: "more" }, details, h("div", { class: "acts" }, others)),
    ),
  );
}

function describeWork({ kind, tenant, job: name, work, sinceWallMs }, { group, job, lease }) {
  const others = group && (number(group.occurrences) || group.count) - 1;
  const place = lease ? leaseLink(lease) : name && jobLink({ tenant, name });
  const example = [
    job?.dueWallMs && [workLink({ ...job, job: name, payloadExcerpt: work }), " in "],
    kind === "key" ? work && h("code", null, work) : (place ?? shownTenant(tenant)),
    others > 0 && ` and ${others.toLocaleString("en")} more`,
  ];
  return h(
    "p",
    { class: "work" },
    example.some(Boolean) && h("span", null, example),
    sinceWallMs && renderTime(sinceWallMs),
  );
}

function resumeGroup(group, reload) {
  let jobs = [];
  confirmAction({
    question: `Resume ${pluralize(Number(group.count), "job")}${ofTenant(group.example.tenant)}?`,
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

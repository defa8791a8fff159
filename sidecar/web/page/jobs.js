// The list of jobs. Its filter, search and page are part of the URL, so that they survive a visit to a job.

import { call } from "./api.js";
import { $, condition, h, jobLink, jobsUrl, nameSwitch, pluralize, recent, searchBox, section, table } from "./dom.js";
import { renderTime } from "./units.js";

const PAGE_SIZE = 50;
const FILTERS = [
  { id: "all", label: "All", conditions: [] },
  { id: "attention", label: "Needs attention", conditions: ["HELD", "FAILING", "MISSED", "LATE", "UNSERVED"] },
  { id: "stopped", label: "Stopped", conditions: ["STOPPED"] },
  { id: "running", label: "Running", conditions: ["RUNNING"] },
];
const WIDE_COLUMNS = ["Schedule", "Recent", "Last success", "Next due", "Agents"].map((name) => [name, "wide"]);

// `filter` is the id of one of FILTERS, or of a group of jobs that share a problem.
export async function load(filter, search = "", pageToken = "") {
  filter ||= "all";
  const conditions = FILTERS.find(({ id }) => id === filter)?.conditions.map((name) => `JOB_CONDITION_${name}`);
  const groupId = conditions ? "" : filter;
  const request = { search, conditions, groupId, pageToken, pageSize: PAGE_SIZE };
  return { ...(await call("OverviewService.GetOverview", request)), filter, groupId, search, pageToken };
}

const jobRow = (job) => [
  condition(job),
  jobLink(job),
  job.scheduleText,
  recent(job),
  renderTime(job.lastSuccessWallMs, "never"),
  job.switchId
    ? nameSwitch(job.switchMode).toLowerCase()
    : renderTime(job.nextDueWallMs, job.disabled ? "disabled" : undefined),
  job.workers ?? "none",
];

export function show({ jobs = [], jobsTotal = 0, groups = [], nextPageToken, filter, groupId, search, pageToken }) {
  document.title = "Jobs · Tenure";
  const group = groups.find((each) => each.groupId === groupId);
  const filters = FILTERS.map(({ id, label }) => {
    const onclick = () => location.assign(jobsUrl(id, $("#search").value.trim()));
    return h("button", { type: "button", "aria-pressed": String(id === filter), onclick }, label);
  });
  const box = searchBox("Find a job or owner", search, (text) => jobsUrl(filter, text));
  const list = section(
    pluralize(Number(jobsTotal), "job"),
    h("div", { class: "tools" }, filters),
    groupId && h("p", { class: "pages" }, group?.sentence ?? "The overview no longer lists this problem."),
    jobs.length
      ? table([["State"], ["Job"], ...WIDE_COLUMNS], jobs.map(jobRow), "jobs")
      : h("p", { class: "soft pages" }, "No matching jobs."),
  );
  return [
    h("div", { class: "head" }, h("h1", { tabindex: -1 }, "Jobs"), box),
    list,
    h(
      "p",
      { class: "acts pages" },
      pageToken && h("a", { href: jobsUrl(filter, search) }, "First page"),
      nextPageToken && h("a", { href: jobsUrl(filter, search, nextPageToken) }, "Next page"),
    ),
  ];
}

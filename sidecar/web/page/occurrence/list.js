// The list of occurrences across jobs. Its filters are part of the URL, so that a search can be shared.

import { call, hasRole } from "../api.js";
import { choice, field } from "../dialog.js";
import { briefError, HELD, h, jobLink, occurrenceUrl, outcome, pluralize } from "../dom.js";
import { describeNotDone, withoutHidden } from "../reasons.js";
import { cost, dayAndTime, renderTime, unconfirmed } from "../units.js";
import { doubtCount } from "./doubts.js";

const PAGE_SIZE = 50;
// A filtered page can be short. This bounds the requests of one refresh.
const REQUESTS_MAX = 20;
const STATES = ["Failed", "Missed", "Unknown", "Pending", "Running", "Retrying", "Succeeded", "Skipped", "Cancelled"];

export const listUrl = ({ job = "", state = "", key = "", group = "" }, page = "") =>
  `#/occurrences/${[job, state, key, page, group].map(encodeURIComponent).join("/")}`.replace(/\/+$/, "");

export async function load(job = "", state = "", key = "", page = "", group = "") {
  const request = { newestFirst: true, triggerKey: key, group };
  if (job.endsWith("*")) request.jobPrefix = job.slice(0, -1);
  else request.job = job;
  if (state === "held") request.heldOnly = true;
  else if (state) request.state = `OCCURRENCE_STATE_${state.toUpperCase()}`;
  const found = { filter: { job, state, key, group }, page, rows: [], remembered: [], next: page };
  try {
    for (let sent = 0; sent < REQUESTS_MAX && found.rows.length < PAGE_SIZE; sent++) {
      // The API's "unknown" includes held occurrences, which are dropped here. Request full pages to get past them.
      const pageSize = state === "unknown" ? PAGE_SIZE : PAGE_SIZE - found.rows.length;
      const {
        occurrences = [],
        remembered = [],
        nextPageToken,
      } = await call("JobService.ListOccurrences", { ...request, pageSize, pageToken: found.next });
      found.rows.push(...occurrences.filter((row) => state !== "unknown" || !row.held));
      found.next = nextPageToken;
      found.remembered.push(...remembered);
      // The whole key answers the search, so a long history need not be scanned for its words.
      if (!nextPageToken || remembered.length) break;
    }
  } catch (error) {
    // The form stays, so that the filter can be corrected.
    if (error.status === 400 || error.status === 404) return { ...found, next: "", problem: error.message };
    throw error;
  }
  return found;
}

export function show({ filter, page, rows, remembered, next, problem }) {
  document.title = "Occurrences · Tenure";
  const keyHint = hasRole("AGENT")
    ? "Whole words and numbers of a key match only in the history. For older work, enter the whole key. "
    : "With read-only access, enter the whole key, with any prefix. ";
  const none = [
    filter.key && h("b", null, keyHint),
    `No occurrence matches${next ? " so far" : ""}. `,
    filter.key
      ? "Work whose key has expired may still have run."
      : "A job keeps only its recent occurrences, so an older one may still have run.",
  ];
  const listed = new Set(rows.map(occurrenceUrl));
  const unlisted = remembered.filter((key) => !listed.has(occurrenceUrl(key)));
  return [
    h("h1", { tabindex: -1 }, "Occurrences"),
    filterForm(filter),
    problem
      ? h("p", { class: "wrong pages" }, problem)
      : !rows.length && !unlisted.length && h("p", { class: "pages" }, none),
    unlisted.length > 0 && h("p", { class: "soft" }, `Triggered with exactly the key “${filter.key}”:`),
    unlisted.length > 0 && h("ol", { class: "due across-jobs card remembered" }, unlisted.map(renderRemembered)),
    rows.length > 0 &&
      filter.key &&
      h("p", { class: unlisted.length ? "soft pages" : "soft" }, `These have “${filter.key}” in their trigger key.`),
    rows.length > 0 &&
      h(
        "ol",
        { class: "due across-jobs card" },
        rows.map((row) =>
          h(
            "li",
            { "data-key": occurrenceUrl(row) },
            outcome(row),
            summarize(row),
            h("div", null, jobLink({ tenant: row.tenant, name: row.job })),
            dueTime(row),
          ),
        ),
      ),
    h(
      "p",
      { class: "acts pages" },
      page && h("a", { href: listUrl(filter) }, "Newest"),
      next && h("a", { href: listUrl(filter, next) }, "Older"),
    ),
  ];
}

// Render what a key shows of its work. The occurrence is on a later page, or has left the history.
function renderRemembered(key) {
  const isDoubtful = Boolean(key.effectsNotDone || key.notices?.length);
  const hasRemark = isDoubtful || Boolean(key.reason) || !key.state;
  const ended = Number(key.endedWallMs) > 0 && `Ended ${dayAndTime(key.endedWallMs)}. `;
  return h(
    "li",
    { "data-key": occurrenceUrl(key) },
    outcome({ state: key.state ?? "UNKNOWN", effectsMerged: isDoubtful }),
    h(
      "div",
      { class: "story" },
      key.inHistory ? workLink(key) : hasRemark && h("b", { class: isDoubtful ? "late" : "" }, key.outcome),
      h("p", { class: "soft" }, ended, !key.inHistory && "It has left the history, so its details are no longer kept."),
    ),
    h("div", null, jobLink({ tenant: key.tenant, name: key.job })),
    dueTime(key),
  );
}

function filterForm({ job, state, key, group }) {
  const states = choice("state", {
    "": "Any",
    held: HELD,
    ...Object.fromEntries(STATES.map((name) => [name.toLowerCase(), name])),
  });
  states.value = state;
  function onsubmit(event) {
    event.preventDefault();
    location.hash = listUrl(Object.fromEntries(new FormData(event.target)));
  }
  return h(
    "form",
    { class: "filters", role: "search", onsubmit },
    field(
      "Trigger key",
      h("input", {
        id: "search",
        type: "search",
        name: "key",
        value: key,
        placeholder: hasRole("AGENT") ? "order-4821, or 4821" : "the whole key",
        autocapitalize: "off",
      }),
    ),
    field(
      "Job",
      h("input", { type: "search", name: "job", value: job, placeholder: "name, or prefix*", autocapitalize: "off" }),
    ),
    field("Group", h("input", { type: "search", name: "group", value: group, autocapitalize: "off" })),
    field("State", states),
    h("button", { class: "go" }, "Find"),
  );
}

export const nameOccurrence = (row) =>
  `the occurrence due ${new Date(Number(row.dueWallMs)).toISOString()}${Number(row.sequence) ? `, sequence ${row.sequence}` : ""}`;
export const dueTime = (row) =>
  h(
    "div",
    { class: "when" },
    renderTime(row.dueWallMs),
    row.count > 1 && h("div", { class: "soft" }, `and ${row.count - 1} earlier`),
  );

// Render which work an occurrence is, as the link to its page, and how it went.
export function summarize(row) {
  const { steps = 0, effects = 0 } = row.progress ?? {};
  const totals = [
    row.attempt > 1 && `${row.attempt} attempts`,
    steps > 0 && pluralize(Number(steps), "step"),
    effects > 0 && pluralize(Number(effects), "effect"),
    doubtCount(row) && `${doubtCount(row)} in doubt`,
    cost(row.cost, ""),
    unconfirmed(row.inDoubt),
  ];
  // In other states the error is that of an earlier attempt, or of a hold, which the page explains better.
  const error = /_(FAILED|RETRYING)$/.test(row.state) && withoutHidden(row).error;
  const caveats = [describeNotDone(row), row.effectsMerged && "identical effects merged"].filter(Boolean).join(", ");
  return h(
    "div",
    { class: "story" },
    workLink(row),
    groupLink(row),
    caveats && h("b", { class: "late" }, caveats),
    h("span", { class: "soft" }, totals.filter(Boolean).join(", ")),
    error && briefError(error),
  );
}

// A viewer gets only a digest of the name, which selects nothing.
export const groupLink = ({ job, group }) =>
  group &&
  h("span", { class: "soft" }, "Group ", hasRole("AGENT") ? h("a", { href: listUrl({ job, group }) }, group) : group);

// An occurrence without a stored payload is known by its due time.
export const workLink = (row) =>
  h(
    "a",
    { class: "excerpt", href: occurrenceUrl(row) },
    row.payloadExcerpt || `Due ${dayAndTime(row.dueWallMs)}`,
    h("span", { class: "hidden" }, `: ${nameOccurrence(row)}`),
  );

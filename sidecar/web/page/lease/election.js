// The election view: its problem, its leader and standbys, and its latest terms as a timeline.

import { call } from "../api.js";
import { attentionList } from "../attention.js";
import { facts, fullName, h, link, replica, section, state, word } from "../dom.js";
import { withoutHidden } from "../reasons.js";
import { elapsed, number, renderTime } from "../units.js";
import { describeSpread, leaseList } from "./list.js";

// The icon and the label for each end of a term.
const ENDS = {
  UNSPECIFIED: ["running", "Still leads"],
  RETURNED: ["fine", "Returned"],
  FAILED: ["failing", "Failed"],
  STALLED: ["failing", "Missed its heartbeat"],
  NOT_STARTED: ["failing", "Not started"],
  SHUTDOWN: ["fine", "Shutdown"],
  RELEASED: ["fine", "Released"],
  SESSION_EXPIRED: ["missed", "Session not renewed"],
  TRANSFERRED: ["fine", "Transferred"],
  OPERATOR: ["stopped", "Released by an operator"],
  SWITCHED_OFF: ["stopped", "Switched off"],
};

// An alert's link does not escape the slashes in a name.
export async function load(tenant, ...name) {
  const request = { tenant, name: name.join("/"), consistency: "CONSISTENCY_LOCAL" };
  const { lease } = await call("LeaseService.GetLease", request);
  if (!lease.election?.problem) return { lease };
  const now = await call("OverviewService.GetOverview", { tenant, pageSize: 1 });
  const problems = now.problems
    ?.flatMap((each) => each.parts ?? each)
    .filter((each) => each.kind === "election" && each.name === lease.name);
  return { lease, overview: { problems, troubledElections: now.troubledElections } };
}

export function show({ lease, overview }, reload) {
  document.title = `${lease.name} · Tenure`;
  const heading = [
    h("p", null, h("a", { href: "#/leases" }, "All leases")),
    h("h1", { tabindex: -1 }, fullName(lease)),
  ];
  if (!lease.election)
    return [heading, h("p", { class: "say" }, "No election has this name. It may have been retired.")];
  const { spec = {}, terms = [], cause, family, forgottenWallMs } = lease.election;
  const about = { Owner: spec.owner ?? "None, so its problems raise no alert" };
  if (family) about.Family = describeSpread(family);
  if (spec.runbookUrl) about.Runbook = link(spec.runbookUrl, "Election runbook");
  if ("checkpointBytes" in lease.election) about["Checkpoint size"] = `${lease.election.checkpointBytes} B`;
  if (forgottenWallMs) about["Forgotten, unless a replica campaigns"] = renderTime(forgottenWallMs);
  return [
    heading,
    facts(about),
    // The overview lists only the first troubled elections.
    overview && (attentionList(overview, null, reload) || h("p", { class: "wrong" }, cause)),
    section("Leader and standbys", null, leaseList([lease], reload)),
    section(
      "Terms",
      h("span", { class: "soft" }, "newest first"),
      terms.length ? timeline(terms) : h("p", { class: "soft pages" }, "Nobody has led yet."),
    ),
  ];
}

// All bars share one time axis, so a gap between two of them is a time without a leader.
function timeline(terms) {
  const from = Math.min(...terms.map((term) => number(term.startedWallMs)));
  const to = Math.max(from + 1, ...terms.map((term) => number(term.startedWallMs) + number(term.durationMs)));
  const percent = (ms) => `${(100 * ms) / (to - from)}%`;
  const rows = terms.map(withoutHidden).map((term) => {
    const { end = "UNSPECIFIED" } = term;
    const [shape, label] = ENDS[end.replace("TERM_END_", "")] ?? ["fine", word(end, "TERM_END_")];
    const bar = h("span", { class: `span ${shape}` });
    bar.style.setProperty("--start", percent(number(term.startedWallMs) - from));
    bar.style.setProperty("--width", percent(number(term.durationMs)));
    return h(
      "li",
      { class: "term", "data-key": term.token },
      h("div", null, state(shape, label), h("div", { class: "soft" }, "started ", renderTime(term.startedWallMs))),
      h(
        "div",
        null,
        replica({ ...term.replica, token: term.token }),
        term.error && h("p", { class: "wrong error" }, term.error),
      ),
      h("div", { class: "track", "aria-hidden": "true" }, bar),
      h("div", { class: "figure" }, elapsed(number(term.durationMs))),
    );
  });
  return [
    h(
      "div",
      { class: "term scale", "aria-hidden": "true" },
      h("div", { class: "track" }, renderTime(from), renderTime(to)),
    ),
    h("ol", null, rows),
  ];
}

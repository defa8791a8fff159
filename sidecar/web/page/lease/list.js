// The leases view, and the overview's section on leases: who leads, who waits, and what a switch has stopped.

import { canResume, canStop, getSwitch, killLease, releaseLease, resume } from "../actions.js";
import { call, canAct } from "../api.js";
import { button } from "../dialog.js";
import {
  fullName,
  h,
  leaseLink,
  leaseUrl,
  pluralize,
  problemState,
  replica,
  searchBox,
  section,
  state,
  switchState,
} from "../dom.js";

let page = { prefix: "", token: "" };

export async function load(prefix = "") {
  if (page.prefix !== prefix) page = { prefix, token: "" };
  return call("LeaseService.ListLeases", { prefix, pageToken: page.token, consistency: "CONSISTENCY_LOCAL" });
}

export function show({ leases = [], nextPageToken }, reload, prefix = "") {
  document.title = "Leases · Tenure";
  const turnTo = (token) => {
    page.token = token;
    reload();
  };
  const search = searchBox("Filter by name prefix", prefix, leaseUrl);
  return [
    h("div", { class: "head" }, h("h1", { tabindex: -1 }, "Leases"), search),
    leases.length
      ? h("div", { class: "card" }, leaseList(leases, reload))
      : h(
          "p",
          { class: "soft pages" },
          "No leases found. A lease is listed while an agent leads or waits, as with ",
          h("code", null, "@agent.leader"),
          " or ",
          h("code", null, "tenure lock"),
          ".",
        ),
    h(
      "p",
      { class: "pages tools" },
      page.token && button("First page", () => turnTo("")),
      nextPageToken && button("Next page", () => turnTo(nextPageToken)),
    ),
  ];
}

export const leaseSection = ({ leases, moreLeases }, reload) =>
  section(
    "Elections and leases",
    h("a", { href: "#/leases" }, moreLeases ? "More leases" : "All leases"),
    h(
      "ul",
      null,
      leases.map((lease) => (lease.election?.family ? familyRow(lease) : leaseRow(lease, reload, true))),
    ),
  );

export const leaseList = (leases, reload) =>
  h(
    "ul",
    null,
    leases.map((lease) => leaseRow(lease, reload, false)),
  );

const unlisted = (total, listed, what) =>
  total > listed.length &&
  h("p", { class: "soft" }, `and ${(total - listed.length).toLocaleString("en")} more ${what}`);

function summarize({ holders: [first], holderCount, waiterCount, capacity }) {
  const who =
    capacity > 1
      ? pluralize(holderCount, "holder")
      : `${first.agent || "An unnamed agent"} on ${first.host || "an unknown host"} leads`;
  return `${who}, ${waiterCount ?? "none"} waiting`;
}

export function describeSpread({ size, led = 0, replicas, ledMin = 0, ledMax }) {
  const count = (value) => value.toLocaleString("en");
  if (!led) return `${count(size)} elections, none led`;
  const some = led === size ? "" : `, ${count(led)} led`;
  const fewest = ledMin === ledMax ? "" : `${count(ledMin)} to `;
  const each = replicas > 1 ? `, ${fewest}${count(ledMax)} each` : "";
  return `${count(size)} elections${some} on ${pluralize(replicas, "replica")}${each}`;
}

function familyRow({ tenant, election: { family } }) {
  const name = fullName({ tenant, name: `${family.prefix}*` });
  const troubled = (family.noLeader ?? 0) + (family.stalled ?? 0) + (family.failing ?? 0);
  const occupancy = family.led ? state("fine", "Active") : state("late", "Vacant");
  return h(
    "li",
    { class: "need lease", "data-key": name },
    h("div", null, troubled ? state("late", `${troubled.toLocaleString("en")} affected`) : occupancy),
    h("div", null, h("a", { class: "job", href: leaseUrl(family.prefix) }, name)),
    h("div", null, describeSpread(family)),
  );
}

function leaseRow(lease, reload, isFolded) {
  const { holders = [], waiters = [] } = lease;
  const subject = fullName(lease);
  const isActive = holders.some((each) => !each.killedBy);
  const hasSummary = isFolded && isActive;
  const role = lease.capacity > 1 ? "Holder" : "Leader";
  const occupancy = isActive ? state("fine", "Active") : state("late", "Vacant");
  function releaseButton(holder) {
    const label = holders.length > 1 ? `Release ${holder.sessionId}…` : "Release…";
    return button(label, () => releaseLease(lease, holder, reload), `${subject} from ${holder.sessionId}`);
  }
  return h(
    "li",
    { class: "need lease", "data-key": subject },
    h("div", null, lease.switchId ? switchState(lease.switchMode.toUpperCase()) : (problemState(lease) ?? occupancy)),
    h(
      "div",
      null,
      leaseLink(lease),
      !isFolded && lease.election?.spec?.owner && h("div", { class: "soft" }, "owner ", lease.election.spec.owner),
    ),
    h(
      hasSummary ? "details" : "div",
      null,
      hasSummary && h("summary", null, summarize(lease)),
      !isActive && h("p", null, lease.switchId ? `Nobody leads until switch ${lease.switchId} ends.` : "Nobody leads."),
      holders.map((each) => h("p", null, `${each.killedBy ? "Stopping" : role}: `, replica(each))),
      unlisted(lease.holderCount, holders, "holding"),
      waiters.map((each) => h("p", { class: "soft" }, "Waiting: ", replica(each))),
      unlisted(lease.waiterCount, waiters, "waiting"),
    ),
    h(
      "div",
      { class: "acts" },
      canAct() && [
        lease.switchId &&
          canResume(lease) &&
          button("Resume…", async () => resume(await getSwitch(lease), reload), `the lease ${subject}`),
        lease.switchMode !== "kill" &&
          canHaveSwitch(lease.name) &&
          canStop(lease) &&
          button("Kill…", () => killLease(lease, reload), `the lease ${subject}`),
        holders.map(releaseButton),
      ],
    ),
  );
}

// A switch takes only a name that a job could have.
const canHaveSwitch = (name) => !/\/|\*$/.test(name);

// The banner that marks an outdated view, because the sidecar has no majority or does not respond.

import { call, checkAccess, setStale } from "./api.js";
import { $, h } from "./dom.js";
import { duration } from "./units.js";

const STATUS_TIMEOUT_MS = 4_000;
// The latest status, the time of its arrival, and whether the sidecar failed to respond after that.
let status = null;
let statusAt = 0;
let silent = false;

export const isStale = () => silent || Boolean(status?.stale);

// Check the access token and whether the sidecar's state is current, and update the banner. Return true on a change.
export async function checkSidecar() {
  const hasNewAccess = await checkAccess(STATUS_TIMEOUT_MS);
  const before = isStale();
  try {
    status = await call("ClusterService.GetStatus", {}, STATUS_TIMEOUT_MS);
    statusAt = Date.now();
    silent = false;
  } catch (error) {
    silent = !error.status; // a rejection is reported by the view's own call
  }
  setStale(isStale());
  $("#stale").hidden = !isStale();
  const describeProblem = silent ? describeSilence : describeLostMajority;
  $("#stale").replaceChildren(isStale() ? h("p", null, describeProblem()) : "");
  return hasNewAccess || isStale() !== before;
}

function describeAge() {
  const age = Number(status.stale?.ageMs ?? 0);
  if (age < 0) return "It has no state to show.";
  const ago = `${duration(age + Date.now() - statusAt)} ago`;
  return status.stale?.restarted
    ? `It was restarted, and this is its stored state, last changed ${ago}.`
    : `This is its last known state, from ${ago}.`;
}

const nameNode = (peer) => `${peer.nodeId} on ${peer.address?.replace(/:\d+$/, "") ?? "an unknown host"}`;

const describeLostMajority = () => [
  h("b", { role: "alert" }, `${status.nodeId} is not in sync with a majority of the cluster.`),
  status.peers?.filter((peer) => !peer.connected).map((peer) => ` It cannot reach ${nameNode(peer)}.`),
  ` ${describeAge()} Actions are disabled. `,
  h("a", { href: "#/oncall/a-node-is-down" }, "Restore a majority"),
];

function describeSilence() {
  if (!status) return h("b", { role: "alert" }, "The sidecar is not responding.");
  const others = (status.peers ?? []).map(nameNode);
  return [
    h("b", { role: "alert" }, `${status.nodeId} is not responding.`),
    ` ${describeAge()} Actions are disabled.`,
    others.length > 0 && ` Open the dashboard of another node: ${others.join(", ")}.`,
  ];
}

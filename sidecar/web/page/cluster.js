// The overview's line on the cluster, and the tables of nodes and agents that it unfolds.

import { transferLeadership } from "./actions.js";
import { canChange } from "./api.js";
import { button } from "./dialog.js";
import { fullName, h, pluralize, state, table } from "./dom.js";
import { now as clock, duration, renderTime } from "./units.js";

// Count the lost agents by which a tenant is below its peak. One that stopped gracefully, as in a deploy, is not lost.
export const countMissingAgents = ({ agents = 0, agentsMost = 0, agentsLost = 0 }) =>
  Math.max(0, Math.min(agentsLost, agentsMost - agents));

function describeLostAgent({ wallMs, tenant, agent, host, nodeId, silent }) {
  const atNode = nodeId ? ` at ${nodeId}` : "";
  const cause = silent ? ", it or its sidecar stopped responding" : ", connection lost";
  return [
    `${fullName({ tenant, name: agent || "unnamed agent" })} on ${host || "an unknown host"}${atNode} `,
    renderTime(wallMs),
    cause,
  ];
}

// Render the table of each tenant's agents, and name the agents that were lost recently.
export function teams({ teams: all = [], lost = [] }) {
  const most = `Peak in ${duration(clock() - Number(all[0]?.sinceWallMs ?? 0))}`;
  const rows = all.map((team) => {
    const agents = Number(team.agents ?? 0);
    return [
      h("b", null, team.tenant),
      countMissingAgents(team) ? h("b", { class: "late" }, agents) : agents,
      team.agentsMost ?? 0,
      team.agentsLost ?? 0,
      team.freeSlots ?? 0,
      team.runs ?? 0,
    ];
  });
  return [
    table([["Tenant"], ["Agents"], [most], ["Lost"], ["Free slots"], ["Runs"]], rows, "numbers"),
    lost.length > 0 &&
      h(
        "p",
        { class: "soft" },
        "Recently lost: ",
        lost.slice(0, 3).map((each, index) => [index > 0 && "; ", describeLostAgent(each)]),
        ".",
      ),
  ];
}

const formatBytes = (bytes) => (bytes > 5e9 ? `${Math.round(bytes / 1e9)} GB` : `${Math.round(bytes / 1e6)} MB`);
const highlightIf = (text, unhealthy) => (unhealthy ? h("b", { class: "failing" }, text) : text);
const ratio = (part, whole) => (Number(whole) ? part / whole : 0);

function formatRole(node) {
  if (!node.connected) return state("failing", "Unreachable");
  return node.leader ? "Leader" : "Follower";
}

// Show the offset from the median. The reported one is from the leader's clock, which may be the wrong one.
function formatClockOffset({ clockOffsetMs }, nodes) {
  if (clockOffsetMs == null) return "–";
  const all = nodes
    .filter((each) => each.clockOffsetMs != null)
    .map((each) => Number(each.clockOffsetMs))
    .sort((a, b) => a - b);
  const middle = (all.length - 1) / 2;
  const ms = Math.round(clockOffsetMs - (all[Math.floor(middle)] + all[Math.ceil(middle)]) / 2);
  const isLarge = Math.abs(ms) >= 1000;
  const sign = ms > 0 ? "+" : "";
  const offset = isLarge ? `${Math.round(ms / 1000)} s` : `${ms} ms`;
  return highlightIf(sign + offset, isLarge);
}

// The rows of the node table. Each function formats one value that a node reports, and highlights it if it is unhealthy.
const NODE_ROWS = {
  Role: formatRole,
  Ready: (node) => (node.notReadyReason ? highlightIf(node.notReadyReason, true) : "yes"),
  Version: (node) => node.release,
  Started: (node) => renderTime(node.startedWallMs),
  "Clock offset": formatClockOffset,
  "Write latency": (node) => highlightIf(duration(Number(node.writeMs ?? 0)), node.writeMs > 100),
  "Disk free": (node) =>
    highlightIf(formatBytes(node.diskFreeBytes), ratio(node.diskFreeBytes, node.diskTotalBytes) < 0.1),
  Memory: (node) => highlightIf(formatBytes(node.memoryBytes), ratio(node.memoryBytes, node.memoryMaxBytes) > 0.8),
  "Certificate expires": (node) => (node.certificateEndsWallMs ? renderTime(node.certificateEndsWallMs) : "none"),
};

const USAGE_HIGH = 0.8;
const hasReported = (node) => node.connected && node.heardWallMs;

// Return one line, which names every value that the folded tables highlight.
export function summarizeCluster({ nodes = [], limits: [fullest] = [], teams: all = [], status, verdict }) {
  function concernsOf(node) {
    if (!node.connected) return [`${node.nodeId} is unreachable`];
    if (node.notReadyReason) return [`${node.nodeId} is not ready`];
    const values = hasReported(node)
      ? Object.entries(NODE_ROWS).map(([name, format]) => [name, format(node, nodes)])
      : [];
    return values
      .filter(([, value]) => value?.matches?.(".failing"))
      .map(([name, value]) => `${node.nodeId} ${name.toLowerCase()} ${value.textContent}`);
  }
  const concerns = nodes.flatMap(concernsOf);
  if (ratio(fullest?.used ?? 0, fullest?.of) > USAGE_HIGH)
    concerns.push(`close to its limit of ${fullest.limit.replaceAll("_", " ")}`);
  if (!status.ready || verdict?.warnings) concerns.push("see the warning above");
  const agents = all.reduce((sum, team) => sum + Number(team.agents ?? 0), 0);
  return [
    concerns.length ? state("late", `Cluster: ${concerns.join(", ")}`) : state("fine", "Cluster healthy"),
    h("span", { class: "soft" }, ` ${pluralize(nodes.length, "node")}, ${pluralize(agents, "agent")}`),
  ];
}

export const events = ({ notes = [] }) =>
  h(
    "ul",
    { class: "events" },
    notes.map((each) => h("li", null, renderTime(each.wallMs), h("div", null, each.text))),
  );

export function cluster({ nodes = [], limits = [], status }, reload) {
  const rows = Object.entries(NODE_ROWS).map(([name, format]) => {
    const cells = nodes.map((node) => (name === "Role" || hasReported(node) ? format(node, nodes) : "–"));
    return [name, ...cells];
  });
  const [fullest] = limits;
  const usage = ratio(fullest?.used ?? 0, fullest?.of);
  const largestUser = fullest?.tenant ? `, ${fullest.quota ? "the quota of" : "largest user:"} ${fullest.tenant}` : "";
  const full =
    fullest && `Fullest limit: ${fullest.limit.replaceAll("_", " ")}, ${Math.round(100 * usage)} %${largestUser}.`;
  return [
    table([[""], ...nodes.map((node) => [node.nodeId])], rows, "nodes"),
    h("p", { class: usage > USAGE_HIGH ? "warning" : "soft" }, full),
    canChange({}, "ADMIN") &&
      nodes.length > 1 &&
      h(
        "p",
        { class: "pages" },
        button("Transfer leadership…", () => transferLeadership(status.leaderId, reload)),
      ),
  ];
}

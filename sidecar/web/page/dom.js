// Helpers that build DOM elements and status icons. Untrusted text always becomes text nodes, never markup.

const SVG = "http://www.w3.org/2000/svg";

// Matches control, bidirectional and other invisible characters. Joiners are allowed, because some scripts and emoji need them.
const INVISIBLE = /[^\P{C}\n\t\u200c\u200d]|[\u2028\u2029]/gu;
export const escapeInvisible = (text) =>
  text.replace(INVISIBLE, (found) => `\\u{${found.codePointAt(0).toString(16)}}`);

// Create an element, as in h('p', {class: 'soft'}, 'text', element, [more]). Null and false values are skipped.
export function h(tag, attributes, ...children) {
  const element = tag === "svg" || tag === "path" ? document.createElementNS(SVG, tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (value == null || value === false) continue;
    if (name.startsWith("on")) element[name] = value;
    else element.setAttribute(name, value === true ? "" : value);
  }
  const given = children.flat(Infinity).filter((child) => child != null && child !== false && child !== "");
  element.append(...given.map((child) => (typeof child === "string" ? escapeInvisible(child) : child)));
  return element;
}

const keyOf = (node) => `${node.nodeName} ${node.dataset?.key ?? node.ariaLabel ?? node.classList?.[0]}`;

// Make the children of `parent` equal to `wanted`. Nodes are updated in place, so that the focus, the selection, scroll
// positions and open <details> survive. Siblings are matched by their tag and their `data-key`, label or first class.
export function patch(parent, wanted) {
  const unused = Map.groupBy(parent.childNodes, keyOf);
  const nodes = wanted.map((fresh) => {
    const existing = unused.get(keyOf(fresh))?.shift();
    if (!existing) return fresh;
    updateNode(existing, fresh);
    return existing;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  for (const [at, node] of nodes.entries()) {
    if (parent.childNodes[at] !== node) parent.insertBefore(node, parent.childNodes[at]);
  }
}

// Give `node` the text, attributes, handlers and children of `fresh`. The attribute `open` stays as the user left it.
function updateNode(node, fresh) {
  if (node.nodeValue !== fresh.nodeValue) node.nodeValue = fresh.nodeValue;
  const isText = !node.attributes;
  if (isText) return;
  for (const name of new Set([...node.getAttributeNames(), ...fresh.getAttributeNames()])) {
    const value = fresh.getAttribute(name);
    if (name === "open" || value === node.getAttribute(name)) continue;
    if (name === "style")
      node.style.cssText = fresh.style.cssText; // The CSP forbids setting the attribute.
    else if (name === "value") node.value = node.defaultValue = value;
    else if (value === null) node.removeAttribute(name);
    else node.setAttribute(name, value);
  }
  for (const name of ["onclick", "onchange", "onfocus", "ontoggle"]) node[name] = fresh[name];
  patch(node, [...fresh.childNodes]);
}

export const $ = (selector, within = document) => within.querySelector(selector);

export const pluralize = (number, noun) => `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;

export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);

// Render a user-supplied URL. Only http and https URLs become links, and anything else is shown as text.
export function link(address, text) {
  if (!/^https?:\/\//i.test(address)) return h("span", null, address);
  return h(
    "a",
    { href: address, rel: "noreferrer", target: "_blank" },
    text,
    h("span", { class: "hidden" }, " (new tab)"),
  );
}

// If the user can see only one tenant, names omit it. Keys, requests and commands must not use these short names.
let loneTenant = null;
export function setTenants(teams) {
  loneTenant = teams.length === 1 ? teams[0].tenant : null;
}
export const shownTenant = (tenant = "") => (tenant === loneTenant ? "" : tenant);
export const ofTenant = (tenant) => shownTenant(tenant) && ` of ${tenant}`;
const tenantPrefix = (tenant) => shownTenant(tenant) && `${tenant}/`;
export const fullName = ({ tenant, name }) => tenantPrefix(tenant) + name;
export const jobName = ({ tenant, job }) => tenantPrefix(tenant) + job;
const nameLink = ({ tenant, name }, href) => h("a", { class: "job", href }, h("i", null, tenantPrefix(tenant)), name);

export const jobsUrl = (...parts) => `#/jobs/${parts.map(encodeURIComponent).join("/")}`;
const jobAddress = (job) => `#/job/${encodeURIComponent(job.tenant)}/${encodeURIComponent(job.name)}`;
export const occurrenceUrl = (row) =>
  `#/occurrence/${[row.tenant, row.job, row.dueWallMs, row.sequence ?? 0].map(encodeURIComponent).join("/")}`;
export const jobLink = (job) => nameLink(job, jobAddress(job));
export const leaseUrl = (name) => `#/leases/${encodeURIComponent(name)}`;
const electionUrl = (lease) => `#/election/${encodeURIComponent(lease.tenant)}/${encodeURIComponent(lease.name)}`;
export const leaseLink = (lease) => nameLink(lease, lease.election ? electionUrl(lease) : leaseUrl(lease.name));

// The session and the pid tell apart the replicas that share a name and a host.
export const replica = (each) => [
  h("b", null, each.agent || "an unnamed agent"),
  ` on ${each.host || "an unknown host"} `,
  h(
    "span",
    { class: "soft ids" },
    `session ${each.sessionId}`,
    each.pid && `, pid ${each.pid}`,
    each.token && `, fencing token ${each.token}`,
    each.metadata && [", ", h("q", null, each.metadata)],
  ),
];

const SWITCH_STATES = { KILL: "Killed", PAUSE: "Paused", DRAIN: "Draining" };
export const nameSwitch = (mode = "") => SWITCH_STATES[mode.replace("SWITCH_MODE_", "")] ?? "Stopped";
export const switchState = (mode) => state(/PAUSE|DRAIN/.test(mode) ? "paused" : "stopped", nameSwitch(mode));

export const section = (title, beside, ...content) =>
  h("section", { "data-key": title }, h("div", { class: "head" }, h("h2", null, title), beside), ...content);

const ROWS_MAX = 5;

// Show the first rows, and fold the rest. `total` also counts those that the API has not listed.
export function foldedList(rows, total) {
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

// Render a view's search field. `urlOf` returns the URL of the results for a text.
export function searchBox(label, value, urlOf) {
  const onchange = (event) => location.assign(urlOf(event.target.value.trim()));
  return h("input", {
    id: "search",
    type: "search",
    placeholder: label,
    "aria-label": label,
    value,
    maxlength: 256,
    onchange,
  });
}

// Render an error in a list. A long one loses its middle, because the cause can be at either end.
export const briefError = (error) =>
  h("p", { class: "brief", title: error }, error.replace(/^(.{140}).{5,}(.{70})$/su, "$1 ... $2"));

export const facts = (values) =>
  h(
    "dl",
    { class: "facts" },
    Object.entries(values).map(([name, value]) => h("div", null, h("dt", null, name), h("dd", null, value))),
  );

// Name a step or an effect.
export const describe = (entry) => `${entry.name || entry.key}${entry.detail ? ` (${entry.detail})` : ""}`;

// Build a table. Each heading is [text, class], and the class applies to the whole column.
export function table(headings, rows, kind) {
  const name = (text) => `c-${text.replaceAll(" ", "-").toLowerCase()}`;
  const columns = headings.map(([text, columnClass]) => h("col", { class: `${columnClass ?? ""} ${name(text)}` }));
  const headers = headings.map(([text, columnClass]) =>
    text ? h("th", { scope: "col", class: columnClass }, text) : h("td"),
  );
  function renderCell(content, index) {
    const [, columnClass] = headings[index];
    // The table of jobs starts with the state, which does not name the row.
    const namesRow = index === 0 && kind !== "jobs";
    return h(namesRow ? "th" : "td", { class: columnClass, scope: namesRow && "row" }, content);
  }
  return h(
    "table",
    { class: kind },
    h("colgroup", null, columns),
    h("thead", null, h("tr", null, headers)),
    h(
      "tbody",
      null,
      rows.map((cells) => h("tr", null, cells.map(renderCell))),
    ),
  );
}

// Each state has its own icon shape, so that colour is never the only indicator.
const SHAPES = {
  fine: "M8 5a3 3 0 1 0 0 6 3 3 0 0 0 0-6z",
  running: "M4 2v12l10-6z",
  stopped: "M5 1h6l4 4v6l-4 4H5l-4-4V5zM4 7v2h8V7z",
  paused: "M3 2h4v12H3zM9 2h4v12H9z",
  unserved: "M8 1a7 7 0 1 0 0 14A7 7 0 0 0 8 1m0 3a4 4 0 1 1 0 8 4 4 0 0 1 0-8z",
  late: "M3 1h10L9.5 8l3.500 7H3l3.500-7z",
  missed: "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2m0 2a4 4 0 1 1 0 8 4 4 0 0 1 0-8z",
  failing:
    "M2 1h12v14H2zM5.600 4L4 5.600 6.400 8 4 10.400 5.600 12 8 9.600l2.400 2.400L12 10.400 9.600 8 12 5.600 10.400 4 8 6.400z",
  held: "M8 0l8 8-8 8-8-8zM7 4v5h2V4zM7 10v2h2v-2z",
  skipped: "M3 7h10v2H3z",
  reused: "M7 2L1 7l6 5V9c4 0 6 1 8 5 0-6-3-9-8-9z",
  ran: "M4 0h8v16H4z",
};
const OUTCOME_SHAPES = {
  SUCCEEDED: "ran",
  FAILED: "failing",
  SKIPPED: "skipped",
  CANCELLED: "skipped",
  MISSED: "missed",
  UNKNOWN: "held",
  RUNNING: "running",
  PENDING: "late",
  RETRYING: "late",
};

// Turn an enum value into lower-case words, without its prefix.
export const word = (name, prefix) => name.replace(prefix, "").toLowerCase().replaceAll("_", " ");

export function icon(shape) {
  const path = h("path", { d: SHAPES[shape], fill: "currentColor", "fill-rule": "evenodd" });
  return h("svg", { class: `sign ${shape}`, viewBox: "0 0 16 16", "aria-hidden": "true" }, path);
}

export const state = (shape, text = shape) =>
  h("span", { class: `state ${shape}` }, icon(shape), h("span", null, text));

const PROBLEMS = {
  NO_LEADER: ["unserved", "No leader"],
  STALLED: ["late", "Stalled"],
  FAILING: ["failing", "Failing"],
};
const problemOf = (lease) => lease.election?.problem?.replace("ELECTION_PROBLEM_", "");
export const problemState = (lease) => problemOf(lease) && state(...PROBLEMS[problemOf(lease)]);

export const HELD = "Held for review";
export const SKIPPED = "skipped or rejected"; // Summaries count both as skipped.
const BLOCKING = /AUTOMATIC_PAUSE|BUDGET/;

// A job without a problem is fine only once it has succeeded, and while it has an agent and waits for nobody.
function idleState({ awaitingApproval, caveat, disabled, workers, lastSuccessWallMs, recent: outcomes }) {
  if (awaitingApproval) return state("held", "Needs approval");
  if (caveat) return state("missed", capitalize(caveat));
  if (disabled) return state("skipped", "Disabled");
  if (!workers) return state("skipped", "No agent");
  if (lastSuccessWallMs || outcomes?.includes("OCCURRENCE_STATE_SUCCEEDED")) return state("fine", "Fine");
  return state("skipped", "No success yet");
}

export function condition(job) {
  if (BLOCKING.test(job.cause ?? "")) return state("late", "Blocked");
  const name = word(job.condition, "JOB_CONDITION_");
  if (name === "fine") return idleState(job);
  if (name === "stopped") return switchState(job.switchMode);
  return state(name, name === "held" ? HELD : capitalize(name));
}

// Render an occurrence's state as an icon and a label. `text` replaces the label.
export function outcome(row, text) {
  const name = row.state.replace("OCCURRENCE_STATE_", "");
  if (row.held) return state("held", text ?? (name === "UNKNOWN" ? HELD : `${capitalize(name.toLowerCase())}, held`));
  if (row.rejected) return state("skipped", "Rejected");
  const shape = name === "SUCCEEDED" ? "fine" : OUTCOME_SHAPES[name];
  return state(row.effectsMerged ? "missed" : shape, text ?? capitalize(name.toLowerCase()));
}

// Render recent outcomes as a row of icons, with a text equivalent for screen readers.
export function recent({ recent: states = [], recentHeld = [] }) {
  const names = states.map((name) => name.replace("OCCURRENCE_STATE_", ""));
  const words = names
    .map((name, at) => (recentHeld[at] ? HELD : name.replace("SKIPPED", SKIPPED)))
    .join(", ")
    .toLowerCase();
  const spoken = names.length ? `last ${names.length}: ${words}` : "none in the history";
  return h(
    "span",
    { class: "recent", title: spoken },
    names.map((name, at) => icon(recentHeld[at] ? "held" : OUTCOME_SHAPES[name])),
    h("span", { class: "hidden" }, spoken),
  );
}

// These identities are shared or generated, so they tell a reader only the kind of caller.
const CALLERS = [
  [/^the operator socket$/, "an operator"],
  [/^the agent socket$/, "an agent"],
  [/^token (dev-page|page-[0-9a-f]{8})$/, "a dashboard user"],
];
export const isSharedIdentity = (identity) => CALLERS.some(([pattern]) => pattern.test(identity));

// Name who did something. The unverified `actor` is quoted, so that it cannot pass for an authenticated identity.
// "anybody" is the identity of all callers on a listener without authentication, and older dashboards acted as "the page".
export function author(identity, actor) {
  const verified = identity !== "anybody" && identity;
  const isRedundant = actor === identity || (verified && actor === "the page");
  const claimed = actor && !isRedundant && JSON.stringify(actor);
  const [, kind] = CALLERS.find(([pattern]) => pattern.test(identity)) ?? [];
  if (kind) return claimed ? `${kind} (${claimed})` : kind;
  return [verified, claimed].filter(Boolean).join(" as ") || "an unknown user";
}

// The timeline of the last three hours: the outcomes of each tenant's occurrences, with markers for changes.

import { h, icon, SKIPPED, shownTenant } from "./dom.js";
import { now } from "./units.js";

// Ordered by severity. Each interval shows a single icon, for its worst outcome.
const KINDS = { failed: "failing", held: "held", missed: "missed", open: "late", succeeded: "ran", skipped: "skipped" };
const MARKS_MAX = 4;
const nameOf = (kind) => ({ held: "held for review", skipped: SKIPPED })[kind] ?? kind;
const minutes = (ms) => Math.round(ms / 60_000);
// The API counts held occurrences among the failed ones.
const separateHeld = ({ tenant, lately }) => ({
  tenant,
  lately: { ...lately, failed: lately.failed.map((count, at) => count - (lately.held?.[at] ?? 0)) },
});

// Render a grid with a column for each interval. Its rows are the markers' labels, the tenants, and the axis.
export function timeline(teams, marks) {
  const hasOccurrences = (team) => Object.keys(KINDS).some((kind) => team.lately?.[kind]?.some(Boolean));
  const rows = teams.filter(hasOccurrences).map(separateHeld);
  if (!rows.length) return null;
  const { fromWallMs, everyMs, succeeded } = rows[0].lately;
  const from = Number(fromWallMs);
  const every = Number(everyMs);
  const intervals = succeeded.length;
  const place = (element, column, row, span = 1) => {
    // Grid columns count from 1, and the first holds the tenants' names.
    element.style.gridColumn = `${column + 2} / span ${span}`;
    element.style.gridRow = row;
    return element;
  };
  const shown = marks.filter((mark) => mark.wallMs >= from).slice(0, MARKS_MAX);
  const firstTenantRow = shown.length + 1;
  const lines = shown.map((mark, index) => {
    const at = Math.floor((mark.wallMs - from) / every);
    // The label goes on the side of its marker that has more space.
    const isBefore = at > intervals / 2;
    const label = h("span", { class: `mark-text ${isBefore ? "before" : ""}` }, mark.text);
    const row = index + 1;
    return [
      isBefore ? place(label, 0, row, at) : place(label, at, row, intervals - at),
      place(h("span", { class: "mark" }), at, `${row} / span ${rows.length + firstTenantRow - row}`),
    ];
  });
  const cells = rows.map((team, index) => {
    const row = firstTenantRow + index;
    const { lately } = team;
    return [
      h("b", { class: "row", "data-row": row }, shownTenant(team.tenant)),
      lately.succeeded.map((_, at) => {
        const kinds = Object.keys(KINDS).filter((kind) => lately[kind]?.[at]);
        // Open occurrences are normal in the latest interval, so prefer any other outcome there.
        const worst = kinds.find((kind) => kind !== "open" || at < intervals - 1) ?? kinds[0];
        if (!worst) return null;
        const counts = kinds.map((kind) => `${lately[kind][at]} ${nameOf(kind)}`).join(", ");
        return place(
          h("span", { title: `Due ${describeInterval(lately, at)}: ${counts}` }, icon(KINDS[worst])),
          at,
          row,
        );
      }),
    ];
  });
  const grid = h(
    "div",
    { class: "timeline", "aria-hidden": "true" },
    lines,
    cells,
    axis(from, every, intervals, firstTenantRow + rows.length, place),
  );
  for (const name of grid.querySelectorAll(".row")) name.style.gridRow = name.dataset.row;
  return [grid, h("ul", { class: "hidden" }, rows.map(screenReaderSummary))];
}

const clock = (ms) => new Date(ms).toLocaleTimeString("en-GB", { hour: "2-digit", minute: "2-digit" });
const describeInterval = ({ fromWallMs, everyMs }, at) =>
  `between ${[at, at + 1].map((edge) => clock(Number(fromWallMs) + edge * everyMs)).join(" and ")}`;

function axis(from, every, intervals, row, place) {
  const hours = [
    [3, "3 h ago"],
    [2, "2 h ago"],
    [1, "1 h ago"],
    [0, "now"],
  ];
  return hours.map(([ago, text]) => {
    const interval = Math.floor((now() - ago * 3_600_000 - from) / every);
    const at = Math.max(0, Math.min(intervals - 1, interval));
    return ago
      ? place(h("span", { class: "axis" }, text), at, row, 8)
      : place(h("span", { class: "axis before" }, text), at - 5, row, 6);
  });
}

function screenReaderSummary({ tenant, lately }) {
  const totalOf = (kind) => (lately[kind] ?? []).reduce((sum, each) => sum + each, 0);
  const sums = Object.keys(KINDS)
    .map((kind) => [kind, totalOf(kind)])
    .filter(([, sum]) => sum);
  const last = Math.max((lately.failed ?? []).findLastIndex(Boolean), (lately.missed ?? []).findLastIndex(Boolean));
  return h(
    "li",
    null,
    `${tenant}: ${sums.map(([kind, sum]) => `${sum} ${nameOf(kind)}`).join(", ")}`,
    `, in ${minutes(lately.everyMs * lately.succeeded.length)} minutes`,
    last >= 0 && `. The last failed or missed one was due ${describeInterval(lately, last)}.`,
  );
}

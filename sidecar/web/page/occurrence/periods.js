// The timeline of one occurrence: its attempts with a bar for each call, and the waits and events between them.
// `view` holds what the user has opened, and the parts of a call's details that need the API (view.js).

import { describe, h, icon, pluralize, state, word } from "../dom.js";
import { clockTime, count, dollars, elapsed, number, renderTimes, unconfirmed } from "../units.js";

// A story with more than UNFOLDED_MAX calls folds the finished ones, except for the last few of its last attempt.
const UNFOLDED_MAX = 30;
const LATEST = 6;
const FOLD_MIN = 3;
const FOLD_MAX = 100;
const SHAPES = {
  running: "running",
  done: "fine",
  reused: "reused",
  failed: "failing",
  unfinished: "failing",
  "in doubt": "held",
  held: "held",
  settled: "fine",
};

const NOTICES = {
  CALL_NOTICE_MERGED: "merged",
  CALL_NOTICE_OTHER_ARGUMENTS: "changed",
  CALL_NOTICE_SKIPPED: "skipped",
  CALL_NOTICE_OTHER_PROMPT: "changed",
  CALL_NOTICE_STATE_NOT_RESTORED: "not restored",
};

const kindOf = (call) => word(call.kind, "CALL_KIND_");
export const stateOf = (call) => word(call.state, "CALL_STATE_");
export const shapeOf = (call) => (call.notice ? "late" : (SHAPES[stateOf(call)] ?? "late"));
const sum = (items, of) => items.reduce((total, each) => total + number(of(each)), 0);
export const sumCosts = (items) => ({
  usdMicros: sum(items, (each) => each.cost?.usdMicros),
  tokens: sum(items, (each) => each.cost?.tokens),
});
const endOf = (call) => number(call.offsetMs) + number(call.durationMs);
const figures = (ms, cost) => [
  h("span", { class: "figure" }, elapsed(ms)),
  h("span", { class: "figure" }, number(cost?.tokens) > 0 && [count(cost.tokens), h("i", null, " tokens")]),
  h("span", { class: "figure" }, number(cost?.usdMicros) > 0 && dollars(cost.usdMicros)),
];

function periodShape(period, isSuccess) {
  if (period.kind === "PERIOD_KIND_WAIT") return "late";
  if (period.open) return "running";
  if (period.failed) return "failing";
  return isSuccess ? "fine" : "skipped";
}

const timeScale = (span) =>
  h(
    "div",
    { class: "line scale", "aria-hidden": "true" },
    h(
      "span",
      { class: "track" },
      [0, span / 2, span].map((ms) => h("span", null, ms ? elapsed(ms) : "0")),
    ),
  );

export function periods(all, view) {
  const last = all.findLast((each) => each.attempt);
  const isLong = sum(all, (each) => each.calls?.length) > UNFOLDED_MAX;
  return h(
    "ol",
    { class: "periods" },
    all.map((period) => {
      const { attempt, calls = [] } = period;
      const isWait = period.kind === "PERIOD_KIND_WAIT";
      const shape = periodShape(period, period === last && view.succeeded);
      // The milliseconds that a full bar stands for. It is a divisor, so it must not be 0.
      const span = calls.reduce((most, call) => Math.max(most, endOf(call)), number(period.durationMs) || 1);
      const groups = isLong ? fold(period, period === last, view) : calls.map((call) => [call]);
      const heading = attempt && [
        h("h3", null, `Attempt ${attempt}`),
        h("span", { class: "soft" }, ` ${period.replica ?? ""}${period.process ? ` (${period.process})` : ""} · `),
      ];
      const notes = [period.detail, unconfirmed(period.inDoubt)].map((line) => line && h("p", { class: "soft" }, line));
      const text = h("span", { class: period.failed && "wrong" }, renderTimes(period.text));
      return h(
        "li",
        { class: attempt && "attempt", "data-key": period.runId ?? attempt },
        clockTime(period.startedWallMs),
        icon(shape),
        h(
          "div",
          null,
          h(
            "div",
            { class: "line" },
            h("div", { class: "what" }, heading, text, notes),
            (attempt || isWait) && figures(number(period.durationMs), period.cost),
          ),
          period.callsOmitted &&
            h(
              "p",
              { class: "line" },
              h("span", { class: "what soft" }, `${pluralize(period.callsOmitted, "call")} no longer kept.`),
            ),
          calls.length > 0 && [
            timeScale(span),
            h(
              "ol",
              null,
              groups.map((group) => h("li", { "data-key": group[0].number }, callRow(group, period, span, view))),
            ),
          ],
        ),
      );
    }),
  );
}

// Group consecutive calls that have finished normally, and that the user has not opened or focused.
function fold({ attempt, calls = [] }, isLast, { pinned }) {
  const noticed = new Set(calls.filter((call) => call.notice).slice(0, UNFOLDED_MAX));
  const isFinished = (call) => /_(DONE|REUSED)$/.test(call.state);
  const isPinned = (call) => pinned.has(`${attempt}/${call.number}`);
  const isLatest = (at) => isLast && at >= calls.length - LATEST;
  const isQuiet = (call, at) => !noticed.has(call) && isFinished(call) && !isPinned(call) && !isLatest(at);
  // An earlier attempt folds without a size limit, until the user unfolds it.
  const size = isLast || pinned.has(attempt) ? FOLD_MAX : Infinity;
  const groups = [];
  let previousBlock = null;
  calls.forEach((call, at) => {
    // Neighbours share a group if both are quiet and lie in the same block of `size` calls.
    const block = isQuiet(call, at) ? Math.floor(at / size) : null;
    if (block !== null && block === previousBlock) groups.at(-1).push(call);
    else groups.push([call]);
    previousBlock = block;
  });
  return groups.flatMap((group) => (group.length < FOLD_MIN ? group.map((call) => [call]) : [group]));
}

// Render one call, or a folded group. Both have the same elements, so the focus stays in place when a group unfolds.
function callRow(calls, { attempt }, span, view) {
  const [first] = calls;
  const isGroup = calls.length > 1;
  const key = (call) => `${attempt}/${call.number}`;
  const start = number(first.offsetMs);
  const ms = calls.reduce((most, call) => Math.max(most, endOf(call)), 0) - start;
  const reused = calls.filter((call) => stateOf(call) === "reused").length;
  const mixed = reused > 0 && reused < calls.length;
  const shape = mixed ? "fine" : shapeOf(first);
  const names = [...new Set(calls.map((call) => call.name))];
  function unfold(event) {
    event.preventDefault();
    // Pinning the attempt splits a large group into groups of FOLD_MAX.
    const pins = calls.length > FOLD_MAX ? [attempt] : calls.map(key);
    for (const each of pins) view.pinned.add(each);
    view.redraw();
  }
  const firstNames = ` ${names.slice(0, 3).join(", ")}${names.length > 3 ? ", …" : ""}`;
  const label = isGroup
    ? [h("b", null, pluralize(calls.length, "call")), h("span", { class: "soft" }, firstNames)]
    : callName(first);
  const notice = !isGroup && NOTICES[first.notice];
  const stateText = mixed ? `${count(reused)} reused` : notice || stateOf(first);
  const line = h(
    "summary",
    {
      class: `line ${shape}-call`,
      onclick: isGroup && unfold,
      onfocus: !isGroup && (() => view.pinned.add(key(first))),
    },
    h("span", { class: "name", title: describe(first) }, label),
    state(shape, stateText),
    h("span", { class: "track" }, h("span", { class: `span ${kindOf(first)} ${shape}` })),
    figures(ms, sumCosts(calls)),
  );
  line.style.cssText = `--depth: ${Math.min(first.depth ?? 0, 5)}; --start: ${(100 * start) / span}%; --width: ${(100 * ms) / span}%`;
  return view.disclose(key(first), line, () => view.callDetails(first, key(first)));
}

export const callName = (call) => [
  h("span", { class: `kind ${kindOf(call)}` }, kindOf(call)),
  " ",
  h("b", null, call.name),
  call.detail && h("span", { class: "soft" }, ` ${call.detail}`),
];

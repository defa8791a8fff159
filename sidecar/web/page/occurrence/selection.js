// The dialog that settles many effects in doubt. It reads its calls once, and sends each answer with the key and the
// attempt that it has shown. So a call that came into doubt later, or again, is never settled unseen.

import { call, listAll } from "../api.js";
import { choice, confirmAction, field, showNotice } from "../dialog.js";
import { briefError, describe, h, occurrenceUrl, pluralize } from "../dom.js";
import { describeRejections, listLaterEffects, sendAll } from "../retry.js";
import { renderTime } from "../units.js";
import { describeAction, renderRemark } from "./doubts.js";
import { readPasted } from "./pasted.js";

const QUOTED_MAX = 3;
const QUOTE_LENGTH_MAX = 80;
const quote = (line) => `“${line.slice(0, QUOTE_LENGTH_MAX)}${line.length > QUOTE_LENGTH_MAX ? "…" : ""}”`;
const quoteSome = (lines) =>
  `${lines.slice(0, QUOTED_MAX).map(quote).join(", ")}${lines.length > QUOTED_MAX ? ` and ${lines.length - QUOTED_MAX} more` : ""}`;

export async function settleGroup({ example: { tenant }, doubt, question }, reload) {
  const rows = await listAll("JobService.ListOccurrences", { tenant, doubt }, "occurrences");
  const calls = rows.flatMap((row) =>
    (row.progress?.entries ?? []).map((entry) => ({ row, entry, box: h("input", { type: "checkbox" }) })),
  );
  if (!calls.length) return showNotice("These calls have been settled in the meantime.");
  calls.sort((one, other) => one.row.dueWallMs - other.row.dueWallMs);
  const actions = question.actions.filter((action) => action.resolveRecord);
  const labels = Object.fromEntries(actions.map((action) => [action.name, action.label]));
  const forSelected = Object.assign(choice("selected", { "": "Choose…", ...labels }), { required: true });
  const forOthers = choice("others", { "": "Leave them held", ...labels });
  const answerFor = ({ box }) =>
    actions.find((action) => action.name === (box.checked ? forSelected : forOthers).value);
  const { controls, isUnderstood } = checklist(calls);
  let laterEffects = null;
  let previewed = [];
  confirmAction({
    question: `Settle ${pluralize(calls.length, "call")}${doubt.function ? ` of ${doubt.function}` : ""}`,
    submitLabel: "Settle",
    reload,
    fields: [
      h("p", null, [question.text, ...(question.notes ?? [])].join(" ")),
      ...controls,
      h(
        "div",
        { class: "filters" },
        field("Answer for the selected calls", forSelected),
        field("Answer for the others", forOthers),
      ),
    ],
    preview: async () => {
      laterEffects ??= listLaterEffects(rows);
      const warnings = await laterEffects;
      previewed = calls.map((each) => ({ ...each, action: answerFor(each) })).filter((each) => each.action);
      if (!isUnderstood())
        throw new Error(
          "Correct or remove the pasted lines that were not understood. Or empty the field, and tick the calls by hand.",
        );
      if (!forSelected.value)
        return [...actions.map((action) => [h("b", null, `${action.label}: `), action.text]), renderRemark(question)];
      // Otherwise a paste that names no call would give all calls the answer for the others.
      if (!calls.some((each) => each.box.checked)) throw new Error("Select at least one call.");
      const left = calls.length - previewed.length;
      const byAnswer = Map.groupBy(previewed, (each) => each.action);
      const answerLines = [...byAnswer].flatMap(([action, own]) =>
        describeAction(action, `${action.label}, for ${pluralize(own.length, "call")}. `),
      );
      return [
        ...answerLines,
        previewed.some((each) => each.action.takesResult) &&
          "If a handler needs the result, leave that call held, and settle it on the page of its occurrence.",
        left > 0 && `${pluralize(left, "call")} will stay held.`,
        ...warnings,
        "Only the calls that are listed here are settled. This cannot be undone.",
      ];
    },
    perform: async (by, _, progress) => {
      const rejections = await sendAll(
        previewed,
        ({ entry, action }, index) =>
          call("DedupService.ResolveRecord", {
            ...action.resolveRecord,
            ...by,
            requestId: `${by.requestId}-${index}`,
            tenant,
            key: entry.key,
            attempt: entry.recordAttempt,
          }),
        progress,
      );
      return `${previewed.length - rejections.length} of ${pluralize(calls.length, "call")} settled.${describeRejections(rejections)}`;
    },
  });
}

// Return the list of calls with the controls that select from it, and a test of the pasted text.
function checklist(calls) {
  const all = h("input", { type: "checkbox", "aria-label": "Select all", onchange: () => select(() => all.checked) });
  const total = h("span");
  const report = h("p", { role: "status" });
  let understood = true;
  function count() {
    const selected = calls.filter((each) => each.box.checked).length;
    all.checked = selected === calls.length;
    all.indeterminate = selected > 0 && !all.checked;
    total.textContent = `${selected} of ${calls.length} selected`;
  }
  function select(isWanted) {
    for (const [index, each] of calls.entries()) each.box.checked = isWanted(index);
    count();
  }
  function selectByIds({ target }) {
    const { named, unlisted, unclear } = readPasted(
      target.value,
      calls.map(({ entry }) => entry.detail || entry.key),
    );
    select((index) => named.has(index));
    understood = !unclear.length;
    report.className = understood ? "soft" : "warning";
    report.textContent = [
      named.size && `The text names ${pluralize(named.size, "call")}. What it says about their outcome is not read.`,
      unlisted.length && `Not in this list: ${quoteSome(unlisted)}.`,
      unclear.length &&
        `Not understood: ${quoteSome(unclear)}. Give ids as the list shows them in bold, each of which only one call has.`,
    ]
      .filter(Boolean)
      .join(" ");
    // The preview must follow at once, and not when the click on Settle takes the focus away.
    target.dispatchEvent(new Event("change", { bubbles: true }));
  }
  count();
  const controls = [
    h("label", { class: "check" }, all, total),
    h("div", { class: "calls", role: "group", "aria-label": "Calls", onchange: count }, calls.map(callLine)),
    field(
      "Or select by ids, pasted from the receiver’s records",
      h("textarea", { rows: 2, spellcheck: "false", oninput: selectByIds }),
    ),
    report,
  ];
  return { controls, isUnderstood: () => understood };
}

const callLine = ({ row, entry, box }) =>
  h(
    "div",
    null,
    h("label", { class: "check" }, box, entry.detail || entry.key),
    h(
      "span",
      { class: "soft" },
      h("a", { href: occurrenceUrl(row), target: "_blank", rel: "opener" }, row.job),
      " ",
      renderTime(entry.startedWallMs, ""),
    ),
    row.payloadExcerpt && h("p", { class: "excerpt" }, row.payloadExcerpt),
    !entry.wholePath && entry.standsFor && h("p", null, `Earlier call: ${describe(entry.standsFor)}`),
    entry.error && (entry.wholePath ? h("p", { class: "soft" }, entry.error) : briefError(entry.error)),
  );

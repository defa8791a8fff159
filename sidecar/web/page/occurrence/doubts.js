// Renders the questions of a story, and the dialog that sends an answer. Words and requests come from sidecar/story.

import { call } from "../api.js";
import { button, confirmAction, field, warning } from "../dialog.js";
import { describe, h, jobName, pluralize } from "../dom.js";
import { warnOfLaterEffects } from "./effects.js";

// The API counts a hold of the whole path as an effect in doubt, although it is no effect.
export const pathHolds = (occurrence) => Number(occurrence.progress?.pathHolds ?? 0);
export const doubtCount = (occurrence) => Number(occurrence.progress?.effectsInDoubt ?? 0) - pathHolds(occurrence);

const CALL_HOLDS = {
  DOUBT_CAUSE_IDENTICAL_CALL: { heading: "Called twice", why: "it called an effect twice with identical arguments" },
  DOUBT_CAUSE_UNRESTORED_STATE: { heading: "A change is missing at", why: "its replay lacks a change" },
  DOUBT_CAUSE_OTHER_INPUTS: { heading: "Other inputs for", why: "a call has a stored outcome for other inputs" },
};
export const describeHold = (occurrence) =>
  CALL_HOLDS[occurrence.progress.holdCause] ?? {
    heading: "Left its recorded path at",
    why: "it cannot follow its recorded path",
  };

export async function explainOccurrence(row) {
  const { occurrences = [], job } = await call("JobService.ExplainOccurrence", {
    tenant: row.tenant,
    job: row.job,
    dueWallMs: row.dueWallMs,
  });
  return { job, occurrence: occurrences.find((each) => (each.sequence ?? "0") === (row.sequence ?? "0")) };
}

export function renderQuestion(row, question, showsNotes, reload) {
  const { entry, text, notes = [] } = question;
  return h(
    "div",
    { class: "acts doubt", "data-key": entry.key },
    h("p", null, h("b", null, text), !entry.wholePath && entry.detail && [" ", h("code", null, entry.detail)]),
    !entry.wholePath && entry.standsFor && h("p", null, `Earlier call: ${describe(entry.standsFor)}`),
    showsNotes && h("p", { class: "soft" }, notes.join(" ")),
    answers(row, question, reload),
    showsNotes && renderRemark(question),
  );
}

export const renderRemark = ({ remark }) =>
  remark &&
  h("details", { class: "remark" }, h("summary", null, "How to avoid this"), h("p", { class: "soft" }, remark));

export const answers = (row, question, reload) =>
  question.actions
    .filter((action) => !action.blocked)
    .map((action) =>
      button(`${action.label}…`, () => confirmAnswer(row, action, reload, question), describe(question.entry)),
    );

// Return the lines of a preview.
export const describeAction = ({ text, warnings = [] }, lead) => [
  [lead && h("b", null, lead), text],
  ...warnings.map(warning),
];

const base64 = (text) => btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));

// Open the dialog for an action that resolves a record or an occurrence.
export function confirmAnswer(row, action, reload, { entry, notes = [] } = {}) {
  const { label, takesResult, resolveRecord, resolveOccurrence } = action;
  const needsResult = action.kind === "NEXT_ACTION_ADD_RESULT";
  // Fetch this once, outside the preview. Clicking Settle leaves a field, which refreshes the preview, and a preview
  // that waits for a response would keep the button disabled during that click.
  const laterEffects = row.held && (resolveRecord || action.name === "retry") && warnOfLaterEffects(row);
  const subject = resolveRecord ? describe(entry) : `this occurrence of ${jobName(row)}`;
  const resultLabel = `Result that the ${row.job ? "handler" : "caller"} receives, as JSON${needsResult ? "" : " (optional)"}`;
  const resultInput = h("input", {
    name: "result",
    required: needsResult,
    placeholder: '{"id": "…"}',
    autocomplete: "off",
  });
  confirmAction({
    question: `${label}: ${subject}`,
    submitLabel: "Settle",
    reload,
    fields: takesResult ? [field(resultLabel, resultInput)] : [],
    preview: async ({ result }) => {
      try {
        if (result) JSON.parse(result);
      } catch (error) {
        throw new Error("The result is not valid JSON. Put a text in double quotes.", { cause: error });
      }
      return [
        await laterEffects,
        entry?.wholePath && entry.error,
        ...describeAction(action),
        resolveRecord && notes.join(" "),
        "This cannot be undone.",
      ];
    },
    perform: async (by, { result }) => {
      if (resolveRecord)
        await call("DedupService.ResolveRecord", {
          ...resolveRecord,
          ...by,
          ...(result && { result: base64(result) }),
        });
      else await call("JobService.ResolveOccurrence", { ...resolveOccurrence, ...by });
      // The answer is recorded, so a failure of this read must not look like a failure of the action.
      return row.job ? explainOccurrence(row).then(describeContinuation, () => "") : "";
    },
  });
}

function describeContinuation({ occurrence, job }) {
  if (!occurrence) return "";
  if (doubtCount(occurrence))
    return `The occurrence still has ${pluralize(doubtCount(occurrence), "effect")} in doubt.`;
  if (pathHolds(occurrence)) return `The occurrence is held for review, because ${describeHold(occurrence).why}.`;
  if (occurrence.held) return "The occurrence stays held. Use its Retry button to continue it.";
  if (Number(occurrence.endedWallMs)) return "The occurrence has ended.";
  return `The occurrence continues${job?.switchId ? ` once switch ${job.switchId} allows it` : ""}.`;
}

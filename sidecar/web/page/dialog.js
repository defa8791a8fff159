// The confirmation dialog for actions, and the notice that reports the result and offers an undo.

import { ApiError, freshId } from "./api.js";
import { $, h } from "./dom.js";

const ACTOR = "the page";

export const field = (text, input) => h("label", { class: "field" }, h("span", null, text), input);
// `subject` completes the accessible name, so that no two buttons of a view have the same name.
export const button = (text, onclick, subject) =>
  h("button", { type: "button", "aria-label": subject && `${text} ${subject}`, onclick }, text);
export const checkbox = (name, text, required) =>
  h("label", { class: "check" }, h("input", { type: "checkbox", name, required }), text);
export const warning = (text) => h("b", { class: "warning" }, `Warning: ${text}`);
export const choice = (name, options) =>
  h(
    "select",
    { name },
    Object.entries(options).map(([value, text]) => h("option", { value }, text)),
  );

// Open a dialog that previews an action, asks for a reason, and performs the action.
// `preview(values)` returns lines that describe what would happen. It is called again whenever a field changes.
// `perform(by, values, progress)` performs the action. `by` holds the request fields `actor`, `reason` and `requestId`.
// An action with many calls reports them with `progress(done, total)`.
// It may return an undo as [label, function], or a sentence that describes the outcome. `outcomeText` is the sentence otherwise.
export function confirmAction({
  question,
  preview,
  fields = [],
  submitLabel,
  outcomeText,
  perform,
  reload,
  needsReason = true,
}) {
  const dialog = $("dialog");
  const errorText = h("p", { class: "wrong", role: "alert" });
  const previewList = h("ul", { "aria-live": "polite" });
  const reason = h("input", { name: "reason", maxlength: 1000, required: needsReason, autocomplete: "off" });
  const submit = h("button", { class: "go" }, submitLabel);
  const cancel = button("Cancel", () => dialog.close());
  const progressText = h("p", { class: "sent", role: "status" });
  function progress(done, total) {
    // Closing the dialog does not stop the calls, so the button must not promise that.
    cancel.textContent = "Hide";
    progressText.replaceChildren(
      h("progress", { value: done, max: total }),
      ` ${done.toLocaleString("en")} of ${total.toLocaleString("en")} sent`,
    );
  }
  const values = () => Object.fromEntries(new FormData(form));
  let latestPreview = 0;
  // Retries reuse the request id, so an action whose response was lost is not performed twice.
  const requestId = freshId();
  async function updatePreview() {
    const number = ++latestPreview;
    submit.disabled = true;
    if (number === 1) previewList.replaceChildren(h("p", { class: "soft" }, "Loading the preview…"));
    try {
      const lines = await preview(values());
      if (number !== latestPreview) return;
      previewList.replaceChildren(...lines.filter(Boolean).map((line) => h("li", null, line)));
      errorText.textContent = "";
      submit.disabled = false;
    } catch (error) {
      if (number !== latestPreview) return;
      previewList.replaceChildren();
      errorText.textContent = error.message;
    }
  }
  async function onSubmit(event) {
    event.preventDefault();
    if (submit.disabled) return;
    fieldGroup.inert = true;
    submit.disabled = true;
    try {
      const outcome = await perform({ actor: ACTOR, reason: reason.value, requestId }, values(), progress);
      // The user may have hidden this form and opened another one in the same dialog.
      if (form.isConnected) dialog.close();
      if (typeof outcome === "string") showNotice(`Done. ${outcome}`);
      else showNotice(`Done. ${outcomeText}`, outcome, reload);
      reload();
    } catch (error) {
      const rejected = error instanceof ApiError;
      errorText.textContent = rejected
        ? error.message
        : `${error.message}. The action may have taken effect. It is safe to try again.`;
      if (!dialog.open || !form.isConnected) showNotice(errorText.textContent);
    } finally {
      fieldGroup.inert = false;
      submit.disabled = false;
    }
  }
  const fieldGroup = h("div", { class: "fields", onchange: updatePreview }, fields);
  const form = h(
    "form",
    { method: "dialog", onsubmit: onSubmit },
    h("h2", { id: "question" }, question),
    fieldGroup,
    previewList,
    field(needsReason ? "Reason (visible to others)" : "Reason (optional)", reason),
    progressText,
    errorText,
    h("div", { class: "end" }, cancel, submit),
  );
  dialog.replaceChildren(form);
  dialog.showModal();
  if (!fields.length) reason.focus();
  updatePreview();
}

// Show the result of an action. The optional `undo` is [label, function].
export function showNotice(text, undo, reload) {
  const [undoLabel, performUndo] = undo || [];
  const onUndo = async () => {
    try {
      const result = await performUndo({ actor: ACTOR, reason: "taken back", requestId: freshId() });
      showNotice(typeof result === "string" ? result : "Undone.");
      reload();
    } catch (error) {
      showNotice(`Could not undo: ${error.message}`);
    }
  };
  $("#notice").replaceChildren(
    h("span", null, text),
    undo ? button(undoLabel, onUndo) : "",
    button("Close", () => $("#notice").replaceChildren()),
  );
}

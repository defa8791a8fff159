// The confirmation dialog for actions, and the notice that reports the result and offers an undo.

import { access, call, canAct, freshId } from "./api.js";
import { changeList } from "./changes.js";
import { $, h, isSharedIdentity, patch } from "./dom.js";
import { now } from "./units.js";

const NAME = "tenure-name";
const CHECK_MS = 2_000;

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
  needsName = false,
}) {
  const dialog = $("dialog");
  const errorText = h("p", { class: "wrong", role: "alert" });
  const previewList = h("ul", { "aria-live": "polite" });
  const reason = h("input", { name: "reason", maxlength: 1000, required: needsReason, autocomplete: "off" });
  // The token of a link names nobody.
  const name = h("input", { required: needsName, maxlength: 60, value: sessionStorage.getItem(NAME) ?? "" });
  const submit = h("button", { class: "go" }, submitLabel);
  const cancel = button("Cancel", () => dialog.close());
  const progressText = h("p", { class: "sent", role: "status" });
  function progress(done, total) {
    progressText.replaceChildren(
      h("progress", { value: done, max: total }),
      ` ${done.toLocaleString("en")} of ${total.toLocaleString("en")} sent`,
    );
  }
  const values = () => Object.fromEntries(new FormData(form));
  let latestPreview = 0;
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
    errorText.textContent = "";
    cancel.textContent = "Hide"; // Closing the dialog does not stop the action, so the button must not promise that.
    const chosen = values();
    sessionStorage.setItem(NAME, name.value.trim());
    const rejection = await attempt(question, reason.value, reload, async (by) => {
      const outcome = await perform(by, chosen, progress);
      return typeof outcome === "string" ? [`Done. ${outcome}`] : [`Done. ${outcomeText}`, outcome];
    });
    // The user may have hidden this form and opened another one in the same dialog.
    if (!dialog.open || !form.isConnected) return rejection && showNotice(`Not done: ${rejection}`);
    if (!rejection) return dialog.close();
    errorText.textContent = `Not done: ${rejection}`;
    cancel.textContent = "Cancel";
    fieldGroup.inert = false;
    submit.disabled = false;
  }
  const fieldGroup = h("div", { class: "fields", onchange: updatePreview }, fields);
  const form = h(
    "form",
    { method: "dialog", onsubmit: onSubmit },
    h("h2", { id: "question" }, question),
    fieldGroup,
    previewList,
    isSharedIdentity(access.identity) && field(needsName ? "Your name" : "Your name (optional)", name),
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

// Perform an action, and report its result in the notice. Return the sidecar's message instead if it has rejected the
// action for certain. `perform(by)` returns the sentence for a success, and optionally an undo as [label, function].
function attempt(title, reason, reload, perform) {
  // Each try sends the same request, so an action whose response was lost is not performed twice.
  const actor = (isSharedIdentity(access.identity) && sessionStorage.getItem(NAME)) || access.identity;
  const by = { actor, reason, requestId: freshId() };
  const sentAt = now() - CHECK_MS; // The leader's clock can be a little behind this node's.
  let inDoubt = false;
  async function tryOnce() {
    if (inDoubt) showNotice("Trying again…");
    try {
      const [text, undo] = await perform(by);
      // A repeat gets the first try's answer, which a later change may have outdated.
      const shown =
        inDoubt && undo ? "Done. This try or an earlier one took effect. See the current state above." : text;
      showNotice(shown, undo && button(undo[0], () => takeBack(undo, reload)));
    } catch (error) {
      inDoubt ||= !error.definite;
      if (!inDoubt) return error.message;
      // The cluster remembers an answer for only a few minutes. After that, it can reject the repeat of a success.
      const text = error.final
        ? `An earlier try may have taken effect, so check the dashboard. This try changed nothing: ${error.message}.`
        : `Your request may still take effect, and the dashboard will show if it does. It is safe to try again. Cause: ${error.message}.`;
      const heading = h("b", { class: "unknown" }, `The outcome of “${title.replace(/\?$/, "")}” is unknown. `);
      const changes = h("div");
      showNotice([heading, text, changes], !error.final && button("Try again", tryOnce));
      listOwnChanges(changes, sentAt);
    } finally {
      reload();
    }
  }
  return tryOnce();
}

// Show what the cluster has recorded for this caller since a time, for as long as `place` is on the screen.
async function listOwnChanges(place, sinceWallMs) {
  if (!place.isConnected) return;
  const request = { person: access.identity, sinceWallMs: Math.floor(sinceWallMs) };
  const found = canAct("VIEWER") && (await call("AuditService.ListChanges", request).catch(() => null));
  if (found) {
    const applied = (found.changes ?? []).filter((each) => !each.refusal);
    const text = applied.length ? "has applied these changes of yours:" : "has applied no change of yours so far.";
    patch(place, [h("b", null, `The cluster is answering, and ${text}`), changeList(applied)]);
  }
  setTimeout(listOwnChanges, CHECK_MS, place, sinceWallMs);
}

async function takeBack([label, undo], reload) {
  showNotice("Undoing…");
  const rejection = await attempt(label, "taken back", reload, async (by) => {
    const outcome = await undo(by);
    return [typeof outcome === "string" ? outcome : "Undone."];
  });
  if (rejection) showNotice(`Could not undo: ${rejection}`);
}

// Show the result of an action, with an optional button.
export function showNotice(text, offer) {
  $("#notice").replaceChildren(
    h("span", null, text),
    offer || "",
    button("Close", () => $("#notice").replaceChildren()),
  );
}

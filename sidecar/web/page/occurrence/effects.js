// The lists of effects that a person should look at: notices, and the effects that later occurrences have made.

import { call } from "../api.js";
import { describe, h } from "../dom.js";
import { withoutHidden } from "../reasons.js";
import { count, renderTimes } from "../units.js";

export function effectList(title, { text, effects = [], omitted, advice }) {
  const item = (each) =>
    h(
      "p",
      null,
      h("b", null, describe(withoutHidden(each))),
      each.note && h("span", { class: "soft" }, ": ", renderTimes(each.note)),
    );
  return h(
    "div",
    { class: "effect-list" },
    h("p", null, h("b", { class: "warning" }, `${title}: `), `${text}.`),
    h("div", null, effects.map(item), omitted && h("p", null, `and ${count(omitted)} more`)),
    h("p", null, advice),
  );
}

export const getStory = async ({ tenant, job, dueWallMs, sequence }) =>
  (await call("StoryService.GetStory", { tenant, job, dueWallMs, sequence })).story;

// Return the warning for a dialog that lets the occurrence continue, if there is one.
export async function warnOfLaterEffects(row, title = "Warning") {
  const story = await getStory(row);
  return story.laterEffects && effectList(title, story.laterEffects);
}

// A field-by-field diff of two job specifications.

import { h } from "./dom.js";

// Decode a base64 payload. Return it as parsed JSON if possible, and as text otherwise.
function decodePayload(payload) {
  const text = new TextDecoder().decode(Uint8Array.from(atob(payload), (letter) => letter.charCodeAt(0)));
  try {
    return JSON.parse(text);
  } catch {
    return text;
  }
}

const ENUM_VALUE = /^(?:\w+_POLICY|DELIVERY|JOB_MODE|DECISION|APPROVAL_REQUIRED)_([A-Z_]+)$/;
const inWords = (text) => text.replace(ENUM_VALUE, (_, value) => value.toLowerCase().replaceAll("_", " "));

// Return each leaf of a specification as text, under its dotted path: { 'retry.attemptsMax': '3' }.
function flatten(value, name = "") {
  if (value === null || typeof value !== "object") {
    // A payload is the user's data, even where it looks like an enum value.
    return { [name]: name.startsWith("payload") ? String(value) : inWords(String(value)) };
  }
  const parts = Object.entries(value).map(([key, inner]) => {
    const path = name ? `${name}.${key}` : key;
    return flatten(path === "payload" ? decodePayload(inner) : inner, path);
  });
  return Object.assign({}, ...parts);
}

export function differences(from, to) {
  const before = flatten(from);
  const after = flatten(to);
  const names = Object.keys({ ...before, ...after })
    .filter((name) => before[name] !== after[name])
    .sort();
  return names.map((name) =>
    h(
      "span",
      { class: "change" },
      h("b", null, name),
      " ",
      name in before && h("del", null, before[name]),
      " ",
      name in after && h("ins", null, after[name]),
    ),
  );
}

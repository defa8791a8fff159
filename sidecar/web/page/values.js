// Renders payloads, arguments and stored results as formatted JSON, or else as text.

import { h, pluralize } from "./dom.js";

const SHOWN_MAX = 50_000;
const INDENT_MAX = 200;
// The clients' format for values that JSON cannot express (clients/python/src/tenure/_inspection/codec/codec.py).
const TAGGED = "tenure-value:1:";
const SCALAR = /"[^"\\]*(?:\\.[^"\\]*)*"|[^\s"[\]{},:]+/g;

// Parse JSON, but keep each key and scalar as source text. JSON.parse alone rounds big integers and sorts numeric keys.
function parse(text) {
  JSON.parse(text); // Throw on invalid JSON, which the quoting below could make valid.
  const normalizeEscapes = (token) => (token[0] === '"' ? JSON.stringify(JSON.parse(token)) : token);
  return JSON.parse(text.replace(SCALAR, (token) => JSON.stringify(normalizeEscapes(token))));
}

// `classes` is set for the tagged format, whose arrays start with their type. That type is printed before the value.
function print(node, classes, indent = "\n") {
  if (typeof node === "string") return node;
  if (indent.length > INDENT_MAX) throw new RangeError("nested too deeply");
  const inner = `${indent}  `;
  const nested = (each) => print(each, classes, inner);
  const enclose = (open, items, close) =>
    items.length ? `${open}${inner}${items.join(`,${inner}`)}${indent}${close}` : open + close;
  if (!Array.isArray(node)) {
    const isInternal = (key) => classes && key.startsWith('"__pydantic');
    const entries = Object.entries(node).filter(([key]) => !isInternal(key));
    return enclose(
      "{",
      entries.map(([key, each]) => `${key}: ${nested(each)}`),
      "}",
    );
  }
  if (!classes) return enclose("[", node.map(nested), "]");
  const tag = JSON.parse(node[0]);
  const parts = node.slice(1);
  const name = () => JSON.parse(classes[parts[0]][1]);
  if (tag === "enum") return `${name()}.${JSON.parse(parts[1])}`;
  if (tag === "instance")
    return [name(), parts[2].length > 1 && print(parts[2], classes, indent), print(parts[3], classes, indent)]
      .filter(Boolean)
      .join(" ");
  return tag === "list"
    ? enclose("[", parts.map(nested), "]")
    : `${tag}(${parts.map((each) => print(each, classes, indent)).join(", ")})`;
}

// Indent JSON or a tagged value, which is [classes, value]. Return any other text unchanged.
export function formatJson(text) {
  try {
    if (text.startsWith(TAGGED)) return print(...parse(text.slice(TAGGED.length)).reverse());
    const formatted = print(parse(text));
    // Parsing drops a repeated key. An approver must see that key, so such a text stays unformatted.
    const isComplete = formatted.match(SCALAR)?.length === text.match(SCALAR)?.length;
    return isComplete ? formatted : text;
  } catch {
    return text;
  }
}

// The block can be focused, so that it scrolls by keyboard.
export const block = (text, kind) => h("pre", { tabindex: 0, class: kind }, text);

// Return a function that renders a base64 value, so that a redraw does not decode and format it again.
export function prepareValue(base64) {
  const raw = atob(base64);
  const bytes = new Uint8Array(raw.length).map((_, at) => raw.charCodeAt(at));
  let text = null;
  try {
    text = formatJson(new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes));
  } catch {} // The value is binary.
  const download = () =>
    h(
      "a",
      { href: `data:application/octet-stream;base64,${base64}`, download: "value" },
      `Download all ${pluralize(bytes.length, "byte")}`,
    );
  if (!text) return () => h("p", null, bytes.length ? ["Binary data. ", download()] : "Empty.");
  return () => [
    block(text.slice(0, SHOWN_MAX)),
    text.length > SHOWN_MAX && h("p", null, "Only the start is shown. ", download()),
  ];
}

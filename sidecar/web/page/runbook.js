// The runbook view. It renders the subset of Markdown that the runbooks use: headings, paragraphs, lists, tables and code.

import { h } from "./dom.js";

export const FILES = { oncall: "on-call.md", runbook: "runbook-jobs.md", cluster: "runbook-sidecars.md" };
const texts = {};

export async function load(page, section = "") {
  const name = FILES[page];
  if (!texts[name]) {
    const response = await fetch(name);
    if (!response.ok) throw new Error(`the sidecar’s answer did not arrive (HTTP ${response.status})`);
    texts[name] = await response.text();
  }
  return { text: texts[name], section: section.toLowerCase() };
}

const anchor = (heading) =>
  heading
    .toLowerCase()
    .replace(/[^\w\- ]/g, "")
    .replaceAll(" ", "-");

// Return the dashboard's address for a link to a runbook, or false for a document that the dashboard does not serve.
function resolveLink(target) {
  const [, file, section = ""] = /^([\w.-]*)#?(.*)$/.exec(target) ?? [];
  if (file === "") return `#/runbook/${section}`;
  const page = Object.keys(FILES).find((each) => FILES[each] === file);
  return page ? `#/${page}/${section}` : false;
}

// Render code, bold text, emphasis and links. The split leaves plain text at the even indexes.
function inline(text, page) {
  const parts = text.split(/(`[^`]+`|\*\*.+?\*\*|\*[^*\s][^*]*\*|\[[^\]]+\]\([^)]+\))/);
  return parts.map((part, index) => {
    if (index % 2 === 0) return part;
    if (part[0] === "`") return h("code", null, part.slice(1, -1));
    if (part.startsWith("**")) return h("b", null, inline(part.slice(2, -2), page));
    if (part[0] === "*") return h("em", null, inline(part.slice(1, -1), page));
    const [, words, target] = /^\[(.+)\]\((.+)\)$/.exec(part);
    const address = target[0] === "#" ? `#/${page}/${target.slice(1)}` : resolveLink(target);
    return address ? h("a", { href: address }, inline(words, page)) : h("span", null, inline(words, page));
  });
}

const cells = (row) =>
  row
    .replace(/^\||\|$/g, "")
    .split(/(?<!\\)\|/)
    .map((cell) => cell.trim().replaceAll("\\|", "|"));

function block(text, page, section) {
  const lines = text.split("\n");
  const heading = /^(#+) (.+)/.exec(text);
  if (heading) {
    const id = anchor(heading[2]);
    return h(`h${heading[1].length}`, { tabindex: -1, "data-here": id === section }, inline(heading[2], page));
  }
  if (text.startsWith("```")) return h("pre", { tabindex: 0 }, lines.slice(1, -1).join("\n"));
  if (text[0] === "|") {
    const [head, , ...rows] = lines.map(cells);
    return h(
      "table",
      null,
      h(
        "thead",
        null,
        h(
          "tr",
          null,
          head.map((cell) => h("th", { scope: "col" }, inline(cell, page))),
        ),
      ),
      h(
        "tbody",
        null,
        rows.map((row) =>
          h(
            "tr",
            null,
            row.map((cell) => h("td", null, inline(cell, page))),
          ),
        ),
      ),
    );
  }
  const items = text.split(/^(?:\* |\d+\. )/m);
  const isList = items.length > 1 && items[0] === "";
  if (isList)
    return h(
      text[0] === "*" ? "ul" : "ol",
      null,
      items.slice(1).map((item) => h("li", null, inline(item, page))),
    );
  return h("p", null, inline(text, page));
}

export function show({ text, section }, _, page) {
  document.title = "Runbook · Tenure";
  const uncommented = text.replace(/<!--.*?-->\n?/gs, "");
  // Code blocks land at the odd indexes. They stay whole, because they can contain blank lines.
  const parts = uncommented.split(/(^```.*?^```)/ms);
  const blocks = parts.flatMap((part, index) => (index % 2 ? part : part.trim().split(/\n{2,}/)));
  return [
    h("p", null, h("a", { href: "#/" }, "Overview")),
    h(
      "article",
      null,
      blocks.filter(Boolean).map((each) => block(each, page, section)),
    ),
  ];
}

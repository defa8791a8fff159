/** The structure of the source: imports point down the layers, and form no cycle. */

import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { posix, resolve, sep } from "node:path";
import { test } from "node:test";

const SOURCE = resolve(__dirname, "../../src");
/** Lowest first. */
const LAYERS = ["base", "session", "election", "jobs", "durable", "models", "api", "index.ts", "integrations"];
/** Matches static, deferred and type-only imports, and re-exports. */
const IMPORT = /\b(?:from|import|require)[\s(]*"(\.[^"]*?)(?:\.js)?"/g;

type Graph = Map<string, Set<string>>;

function listImports(file: string, text: string): string[] {
  return [...text.matchAll(IMPORT)].map(([, path]) => posix.join(posix.dirname(file), `${path}.ts`));
}

function readImports(): Graph {
  const imports: Graph = new Map();
  for (const path of readdirSync(SOURCE, { recursive: true, encoding: "utf8" })) {
    if (!path.endsWith(".ts")) continue;
    const file = path.replaceAll(sep, "/");
    imports.set(file, new Set(listImports(file, readFileSync(resolve(SOURCE, path), "utf8"))));
  }
  return imports;
}

function layerOf(file: string): number {
  const layer = LAYERS.indexOf(file.split("/")[0] ?? "");
  assert.notEqual(layer, -1, `move ${file} into a layer`);
  return layer;
}

function listUpward(imports: Graph): string[] {
  return [...imports].flatMap(([file, targets]) => {
    const layer = layerOf(file);
    return [...targets].filter((target) => layerOf(target) > layer).map((target) => `${file} -> ${target}`);
  });
}

/** Returns the imports between the members of each directory. A subdirectory counts as one member. */
function betweenSiblings(imports: Graph): Graph {
  const graph: Graph = new Map();
  for (const [file, targets] of imports) {
    for (const target of targets) {
      const from = file.split("/");
      const to = target.split("/");
      const depth = from.findIndex((part, at) => part !== to[at]) + 1;
      const member = from.slice(0, depth).join("/");
      const siblings = graph.get(member) ?? new Set();
      graph.set(member, siblings.add(to.slice(0, depth).join("/")));
    }
  }
  return graph;
}

function listCycles(imports: Graph): string[] {
  const graph = betweenSiblings(imports);
  const seen = new Set<string>();
  function visit(member: string, route: string[]): string[] {
    const longer = [...route, member];
    if (route.includes(member)) return [longer.slice(route.indexOf(member)).join(" -> ")];
    if (seen.has(member)) return [];
    seen.add(member);
    return [...(graph.get(member) ?? [])].flatMap((next) => visit(next, longer));
  }
  return [...graph.keys()].flatMap((member) => visit(member, []));
}

test("no file imports from a higher layer", () => {
  assert.deepEqual(listUpward(readImports()), []);
});

test("files and directories form no import cycle", () => {
  assert.deepEqual(listCycles(readImports()), []);
});

test("the decisions of replay are pure", () => {
  const pure = ["decisions", "explanations", "facts", "journal/entries"].map((name) => `durable/${name}.ts`);
  const impure =
    /(from|import) "[^.]|\b(async|await|Promise|Date|performance|process|globalThis|console|fetch|random|require|set(Timeout|Interval|Immediate))\b/;
  for (const file of pure) {
    const code = readFileSync(resolve(SOURCE, file), "utf8").replace(/\/\*[\s\S]*?\*\/|\/\/.*/g, "");
    const others = listImports(file, code).filter((each) => !pure.includes(each) && !each.endsWith("_pb.ts"));
    assert.deepEqual(others, [], file);
    assert.equal(code.match(impure)?.[0], undefined, file);
  }
});

test("the checks see every form of import", () => {
  const forms = ['import type { A } from "X"', 'export * from "X"', 'import "X"', 'import("X")', 'require("X")'];
  for (const form of forms) {
    assert.deepEqual(listImports("base/a.ts", form.replace("X", "../api/b.js")), ["api/b.ts"], form);
  }
});

test("the checks find an upward import, and a cycle between directories", () => {
  const imports: Graph = new Map([
    ["base/a.ts", new Set(["api/b.ts"])],
    ["api/c.ts", new Set(["base/d.ts"])],
  ]);
  assert.deepEqual(listUpward(imports), ["base/a.ts -> api/b.ts"]);
  assert.deepEqual(listCycles(imports), ["base -> api -> base"]);
});

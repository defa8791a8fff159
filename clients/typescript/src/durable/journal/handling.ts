/**
 * Finds the blocks that handle errors around a call. JavaScript shows those only in the source, so this reads the
 * files that the call's stack names. A *block* is a `try`, or a `catch` or `finally` as a clause or a promise's method.
 */

import { readFileSync } from "node:fs";
import { CLIENT_FOLDER, type Site } from "../../base/stacks.js";

interface Source {
  lineStarts: number[];
  /** The functions whose promises a `catch` returns without `await`. Their stacks do not show that block. */
  handlers: Set<string>;
  /** A `catch` clause has the `id` of its `try`. A "guarded" block has the negated one of its `catch`. */
  blocks: { kind: string; id: number; start: number; end: number; isInstant: boolean }[];
}

const FRAME = /^\s+at (?:async )?(?:\S*?([\w$]*)(?: [^(]*)? \()?(.+):(\d+):(\d+)\)?$/;
const TOKEN = /\s+|\/\/.*|\/\*[\s\S]*?\*\/|("(?:\\[\s\S]|[^"\\\n])*"|'(?:\\[\s\S]|[^'\\\n])*'|[\w$]+|=>|\+\+|--|.)/y;
const REST_OF_TEMPLATE = /(?:\\[\s\S]|[^\\])*?(?:`|\$\{)/y;
const REST_OF_PATTERN = /(?:\\.|\[(?:\\.|[^\]\\\n])*\]|[^/\\[\n])+\//y;
const MEMBERS = /(?:\.[\w$]+)*/y;
const BEFORE_PATTERN = /^(?:[(,=:[!&|?{;+]|=>|return|case|)$/;
/** A callback that cannot wait, and has no function inside it that could run later. */
const INSTANT = /^[(,]\s*(?:\([^()]*\)|[\w$]+)\s*=>(?![\s\S]*(?:=>|function))/;
const TIMEOUT = /\brace\(|(?<!set)Timeout\(/;

let instants = 0;
const sources = new Map<string, Source | undefined>();

/** Returns a name for each block, which starts with its kind. Returns undefined if the caller's source is unreadable. */
export function listBlocks(site: Site | undefined): string[] | undefined {
  let names: string[] | undefined;
  for (const frame of String(site?.stack).split("\n")) {
    const [, caller = "", file = CLIENT_FOLDER, line, column] = FRAME.exec(frame) ?? [];
    if (file.includes(CLIENT_FOLDER) || file.startsWith("node:")) continue;
    const source = readSource(file);
    if (!source && !names) return undefined;
    if (!source) continue;
    names ??= [];
    if ([...sources.values()].some((each) => each?.handlers.has(caller))) names.push(`catch ${caller}`);
    const at = Number(source.lineStarts[Number(line) - 1]) + Number(column) - 1;
    for (const { kind, id, isInstant } of source.blocks.filter((each) => each.start < at && at < each.end)) {
      // An instant callback ends before its calls do, so a later call in it belongs to another use of the helper.
      names.push(`${kind} ${file} ${id}${isInstant ? `#${++instants}` : ""}`);
    }
  }
  // A shared helper can be inside one statement several times, so each name gets its depth, counted from the outside.
  const depths = new Map<string, number>();
  return names?.reverse().map((name) => {
    const statement = name.slice(name.indexOf(" "));
    depths.set(statement, (depths.get(statement) ?? 0) + 1);
    return `${name} ${depths.get(statement)}`;
  });
}

/** Returns whether a call is in a `catch` block that a timeout around an `earlier` call would lead to. */
export function mayCatchTimeout(site: Site | undefined, earlier: Site | undefined): boolean {
  const catches = listBlocks(site)?.filter((each) => each.startsWith("catch")) ?? [];
  const guarded = catches.map((each) => each.replace(/^catch (.*) (\d+)\S* \d+$/, "guarded $1 -$2 1"));
  return guarded.some((each) => listBlocks(earlier)?.includes(each));
}

/** Returns whether a stack lacks its outer frames. V8 drops those at a promise with two consumers, as in a task pool. */
export function isCut(site: Site | undefined): boolean {
  const files = (site?.stack ?? "").split("\n").flatMap((frame) => FRAME.exec(frame)?.[2] ?? []);
  return !files.findLast((file) => !file.startsWith("node:"))?.includes(CLIENT_FOLDER);
}

/** Returns whether `around` has the `try` of a block's statement inside that block, as with a nested helper. */
export function hasNestedTry(around: string[], block: string): boolean {
  const statement = block.slice(block.indexOf(" "), block.lastIndexOf(" "));
  return around.slice(around.indexOf(block)).some((each) => each.startsWith(`try${statement} `));
}

function readSource(file: string): Source | undefined {
  if (sources.has(file)) return sources.get(file);
  let source: Source | undefined;
  try {
    source = scan(readFileSync(file.startsWith("file:") ? new URL(file) : file, "utf8"));
  } catch {} // The code was evaluated, or its source map names a file that was not deployed.
  sources.set(file, source);
  return source;
}

/** Matches the brackets outside comments and literals. Returns undefined if they do not match. */
export function scan(text: string): Source | undefined {
  const blocks: Source["blocks"] = [];
  /** The last `try`, or the brackets that begin a chain of promises, as in `Promise.race([...]).then(...)`. */
  let closed = { start: 0, end: 0 };
  const open: { kind: string; id: number; start: number; follows?: typeof closed }[] = [];
  const handlers = new Set<string>();
  let previous = "";
  let lastId = 0;
  let at = 0;
  const take = (pattern: RegExp) => {
    pattern.lastIndex = at;
    const match = pattern.exec(text);
    if (match) at = pattern.lastIndex;
    return match;
  };
  while (at < text.length) {
    let token = take(TOKEN)?.[1];
    if (token === undefined) continue;
    const inner = open.at(-1);
    if (inner?.kind === "then" && token === ",") Object.assign(inner, { kind: "catch", start: at - 1 });
    const isReturned = previous === "return" && open.some((each) => each.kind === "catch");
    if (isReturned || (inner?.kind === "catch" && ["(", ",", "=>"].includes(previous))) {
      const members = /^[\w$]/.test(token) ? take(MEMBERS)?.[0] : "";
      token = members?.split(".").at(-1) || token;
      handlers.add(token);
    }
    if (token === "(" || token === "{") {
      const isClause = token === "{" && previous === "catch";
      open.push({ kind: previous, id: isClause ? lastId : at, start: at - 1, follows: closed });
    }
    if (token === ")" || token === "}") {
      const block = open.pop();
      if (!block) return undefined;
      if (block.kind === "try") lastId = block.id;
      if (["try", "catch", "finally"].includes(block.kind)) {
        blocks.push({ ...block, end: at, isInstant: INSTANT.test(text.slice(block.start, at)) });
      }
      const { follows = closed } = block;
      closed = ["then", "catch", "finally"].includes(block.kind) ? follows : { start: block.start, end: at };
      if (block.kind === "catch") {
        const code = text.slice(Math.max(follows.start - "Promise.all".length, 0), follows.end);
        // The promise that gets a timeout may be older than the `try`. Another task's error is no timeout.
        const start = TIMEOUT.test(code) ? (open.at(-1)?.start ?? 0) : follows.start;
        const mayTimeOut = TIMEOUT.test(code) || !code.includes("Promise.all");
        if (mayTimeOut) blocks.push({ kind: "guarded", id: -block.id, start, end: follows.end, isInstant: false });
      }
      // A clause's body follows its parameter, and a template continues after its expression.
      if (block.kind === "catch" && token === ")") token = "catch";
      if (block.kind === "${") token = "`";
    }
    if (token === "`" && take(REST_OF_TEMPLATE)?.[0].endsWith("{")) {
      open.push({ kind: "${", id: at, start: at });
      token = "{";
    }
    if (token === "/" && BEFORE_PATTERN.test(previous)) take(REST_OF_PATTERN);
    previous = token;
  }
  const lineStarts = [0, ...Array.from(text.matchAll(/\r\n|[\n\r\u2028\u2029]/g), (it) => it.index + it[0].length)];
  return open.length ? undefined : { lineStarts, handlers, blocks };
}

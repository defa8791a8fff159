/**
 * Names the tools, request options and usage counters that may cost money beside the model tokens.
 *
 * The lists here hold what is known to be free or priced. Everything else is named, so a new tool gives a warning.
 */

import { entries, type Fields, fields } from "../providers/json.js";

/** The provider runs all other tools itself, and adds their results to the input. */
const CALLER_TOOL =
  /^(function|custom|namespace|local_shell|apply_patch|computer(_use|_use_preview|_toolset)?|browser_toolset|bash|text_editor|memory)$/;
/** Hosted tools that cost only their model tokens. */
const FREE_TOOL = /^(mcp(_servers?|_toolset)?|web_fetch|url_context|tool_search(_tool_\w+)?|wait|clock)$/;
/** Hosted tools whose use a response reports. Chat completions do not report it. */
const PRICED_TOOL = /^(web_search|file_search|image_generation|advisor)$/;
const PAID_OPTIONS = ["web_search_options", "search_parameters", "enable_search"];
const PLAIN_TIER = /^(|auto|default|standard(_only)?|on_demand|flex|batch|global|not_available)$/;
/** The fields of a usage that are priced, that divide a priced count, or that measure speed. */
const KNOWN_COUNTERS = [
  /^((prompt|completion|input|output|total|cached?|read|write|creation|hit|miss|reasoning|thinking|text|audio|image|video|num|billable)_)+tokens?$/,
  /^(\w*(tokens?|cache|cost)_details|cache_creation|iterations|request_count|cost|cost_in_usd_ticks)$/,
  /^((web_search|web_fetch|tool_search)_requests|image_gen|web_search)$/,
  /latency|per_sec|ttft|^(queue|prompt|completion|total)_time$|^time_/,
];
const DEPTH_MAX = 3;

export function unpricedWarning(name: string): string {
  const problem = `${name.slice(0, 80)} may cost money that Tenure cannot count, so the cap in dollars does not cover it`;
  return `${problem}. Record what is missing with run.spend({ usd })`;
}

/** Returns whether a service tier, a speed or a region costs at most the standard price. */
export function isPlain(tier: string): boolean {
  return PLAIN_TIER.test(tier);
}

/** Returns the types of the tools that the provider runs, without their versions. */
export function hostedTools(tools: unknown): string[] {
  return entries(tools).flatMap(({ type, environment }) => {
    const name = typeof type === "string" ? type.replace(/_\d{4}_?\d\d_?\d\d$/, "") : "function";
    const isLocal = name === "shell" && (fields(environment).type ?? "local") === "local";
    return isLocal || CALLER_TOOL.test(name) ? [] : name;
  });
}

/** Returns the tools and options of a request whose fees count only if the response reports its cost. */
export function unpricedInRequest(path: string, body: Fields): string[] {
  const plugins = entries(body.plugins).filter((plugin) => plugin.enabled !== false);
  const isChat = path.endsWith("/completions");
  const searches = isChat && !body.web_search_options && String(body.model).includes("-search");
  const names = PAID_OPTIONS.filter((key) => body[key]).map((key) => `the option ${key}`);
  for (const plugin of plugins) names.push(`the plugin ${plugin.id}`);
  if (searches) names.push(`the search of model ${body.model}`);
  return [...names, ...unpricedTools(body.tools, { reportsUse: !isChat })];
}

/** Returns the tools and counters that a response has used, and that nothing prices. */
export function unpricedInResponse(answer: Fields): string[] {
  const calls = entries(answer.output).filter((item) => String(item.type).endsWith("_call"));
  const called = calls.map((item) => ({ ...item, type: String(item.type).replace(/_call$/, "") }));
  const image = fields(fields(answer.tool_usage).image_gen);
  const lacksUsage = called.some(({ type }) => type === "image_generation") && !image.output_tokens;
  const tools = unpricedTools(called, { reportsUse: true });
  if (lacksUsage) tools.push("the tool image_generation");
  const counters = ["usage", "tool_usage"].flatMap((key) => unpricedCounters(answer[key], key, DEPTH_MAX));
  return [...tools, ...counters];
}

function unpricedTools(tools: unknown, { reportsUse }: { reportsUse: boolean }): string[] {
  const isKnown = (name: string) => FREE_TOOL.test(name) || (reportsUse && PRICED_TOOL.test(name));
  const unknown = hostedTools(tools).filter((name) => !isKnown(name));
  return unknown.map((name) => `the tool ${name}`);
}

/** Names the numbers above 0 in a nested usage that are not in `KNOWN_COUNTERS`. */
function unpricedCounters(value: unknown, path: string, depth: number): string[] {
  if (typeof value === "number") return value ? [`the counter ${path}`] : [];
  if (!depth) return [];
  return Object.entries(fields(value)).flatMap(([key, each]) => {
    if (KNOWN_COUNTERS.some((known) => known.test(key))) return [];
    return unpricedCounters(each, Array.isArray(value) ? path : `${path}.${key}`, depth - 1);
  });
}

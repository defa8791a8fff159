/**
 * Bounds the model tokens of a request. No tokenizer makes more than one token of a byte, so the size of the text
 * bounds the input. Content that the request only refers to counts as an assumption.
 */

import { entries, type Fields, fields, parse } from "../providers/json.js";
import { hostedTools, unpricedInRequest } from "./fees.js";

/** Model tokens that a provider adds: its chat template, and its instructions for calling tools. */
const TEMPLATE_TOKENS = 100;
const TOOLS_TOKENS = 1_000;
/** Providers scale an image down to a fixed number of tiles. gpt-4o-mini bills more tokens for a tile. */
const IMAGE_TOKENS = 12_000;
const MINI_IMAGE_TOKENS = 50_000;
const TYPICAL_IMAGE_TOKENS = 1_000;
const NUMBER_MAX = 1e7;
const FREE_PATH = /\/(count[_-]tokens|input_tokens|(de)?tokenize|moderations|cancel|token|threads\/[^/]+\/messages)$/;
const STORAGE_PATH = /\/(files|uploads|conversations|vector_stores)(\/|$)|\/chat\/completions\/[^/]+$/;
const MODEL_PATH = /\/(completions|responses|responses\/compact|messages|embeddings)$|:(streamR|r)awPredict$/;
/** The formats of Gemini, Bedrock and Vercel's gateway. */
const FOREIGN_PATH =
  /([gG]enerateContent|[eE]mbedContents?|\/model\/.+\/(converse|invoke)[a-z-]*|\/(language|embedding)-model)$/;
const IMAGE_TYPE = /^(image|image_url|input_image|computer_screenshot)$/;
const FILE_TYPE = /^(file|input_file|document|input_audio|audio|audio_url|video|video_url)$/;
/** These hold the caller's own JSON, in which "type": "image" does not mean an image. */
const SCHEMA_KEYS = ["tools", "functions", "response_format"];
const CONTEXT_KEYS = ["conversation", "web_search_options", "mcp_servers", "container"];

export interface ModelRequest {
  model: string;
  isStream: boolean;
  /** Upper bounds in model tokens. */
  input: number;
  output: number;
  /** True if `output` is only assumed, because the request states no maximum. */
  isUnbounded?: boolean;
  /** The model tokens to take from a rate limit. An upper bound would waste three quarters of the limit. */
  typical: number;
  /** The number of alternative answers. */
  choices: number;
  /** The types of the tools that the provider runs. */
  hosted: string[];
  /** The tools and options whose fees count only if the response reports its cost. */
  unpriced: string[];
  /** The requested service tier. */
  tier: string;
  /** The model of the tool that generates images. */
  imageModel?: string;
  /** The body to send instead, if the stream would otherwise not report its usage. */
  bodyWithUsage?: string;
}

/** Returns whether a request is free, calls a model in a known or a foreign format, or has a cost that cannot be read from it. */
export function kindOf(method: string, path: string): "free" | "model" | "foreign" | "unknown" {
  if (method.toUpperCase() !== "POST" || FREE_PATH.test(path)) return "free";
  if (FOREIGN_PATH.test(path)) return "foreign";
  if (MODEL_PATH.test(path)) return "model";
  return STORAGE_PATH.test(path) ? "free" : "unknown";
}

/** Returns the ID of the stored response that a request fetches or cancels. */
export function storedResponseId(method: string, path: string): string | undefined {
  const [, id, cancel] = /\/responses\/([^/]+)(\/cancel)?$/.exec(path) ?? [];
  const expectedMethod = cancel ? "POST" : "GET";
  return method.toUpperCase() === expectedMethod ? id : undefined;
}

/**
 * Returns a request's model and the bounds of its tokens. `sizes` has the model tokens that the IDs of earlier
 * responses and their items stand for.
 */
export function readRequest(
  path: string,
  content: string,
  assumed: { input: number; output: number },
  sizes: ReadonlyMap<unknown, number>,
  models?: ReadonlyMap<string, string>,
): ModelRequest {
  const body = fields(parse(content));
  const inPath = /\/(?:models|deployments)\/([^/:]+)/.exec(path)?.[1] ?? "";
  // Azure calls the deployment in the URL, whichever model the body names.
  const model = models?.has(inPath) ? inPath : String(body.model ?? inPath);
  const hosted = hostedTools(body.tools);
  const unpriced = unpricedInRequest(path, body);
  const tier = String(body.service_tier ?? "");
  const named = { model, isStream: body.stream === true, hosted, unpriced, tier, imageModel: imageModelOf(body) };

  const { size, images, stored, unseen } = measureInput(body, Buffer.byteLength(content), assumed, sizes);
  const isMini = (models?.get(model) ?? model).includes("gpt-4o-mini");
  let input = size + stored + unseen + images * (isMini ? MINI_IMAGE_TOKENS : IMAGE_TOKENS);
  // Ordinary text has about four bytes in a model token.
  const typical = Math.floor(size / 4) + stored + images * TYPICAL_IMAGE_TOKENS;
  if (path.endsWith("/embeddings")) return { ...named, input, output: 0, typical, choices: 0 };

  input += TEMPLATE_TOKENS + (body.tools || body.functions ? TOOLS_TOKENS : 0);
  const prompts = countPrompts(body.prompt);
  // The number of billed answers. With `best_of`, that exceeds the number that is returned.
  const generated = Math.min((largest(body.n, body.best_of) || 1) * prompts, NUMBER_MAX);
  const stated = largest(body.max_completion_tokens, body.max_output_tokens, body.max_tokens);
  // Rejected tokens of a predicted output are billed as output.
  const predicted = Buffer.byteLength(JSON.stringify(body.prediction) ?? "");
  const output = generated * ((stated || assumed.output) + predicted);

  const bodyWithUsage = addUsageOption(path, body);
  const choices = (largest(body.n) || 1) * prompts;
  const isUnbounded = !stated;
  return { ...named, input, output, isUnbounded, typical: typical + generated * stated, choices, bodyWithUsage };
}

/** Returns a body that asks a stream of completions for its usage, or undefined if the request needs no change. */
function addUsageOption(path: string, body: Fields): string | undefined {
  const options = fields(body.stream_options);
  const lacksUsage = path.endsWith("/completions") && body.stream === true && !options.include_usage;
  return lacksUsage ? JSON.stringify({ ...body, stream_options: { ...options, include_usage: true } }) : undefined;
}

interface Input {
  /** The bytes of the request, without its images and files. */
  size: number;
  images: number;
  /** The model tokens of the earlier responses that it refers to, as far as they are known. */
  stored: number;
  /** The assumed model tokens of files, and of other content that only the provider has. */
  unseen: number;
}

/** Walks a request's body, and separates its text from images, files and references to stored content. */
function measureInput(
  body: Fields,
  bytes: number,
  assumed: { input: number; output: number },
  sizes: ReadonlyMap<unknown, number>,
): Input {
  let size = bytes;
  let images = 0;
  let stored = 0;
  let unseen = hasUnseenContext(body) ? assumed.input : 0;
  const refer = (id: unknown, otherwise: number): void => {
    const known = sizes.get(id);
    if (known === undefined) unseen += otherwise;
    else stored += known;
  };
  if (body.previous_response_id) refer(body.previous_response_id, assumed.input);

  const pending = [body];
  while (pending.length) {
    const part = fields(pending.pop());
    const type = typeof part.type === "string" ? part.type : "";
    const isText = ["text", "content"].includes(fields(part.source).type as string);
    const refersToStoredItem = type === "item_reference" || (type === "reasoning" && !part.encrypted_content);
    if (refersToStoredItem) {
      refer(part.id, assumed.output);
    } else if (IMAGE_TYPE.test(type) || (FILE_TYPE.test(type) && !isText)) {
      // Images and files are not billed by their bytes, so a fixed number of tokens replaces their size.
      size = Math.max(size - JSON.stringify(part).length, 0);
      if (IMAGE_TYPE.test(type)) images++;
      else unseen += assumed.input;
    } else if (type !== "tool_use") {
      // A tool's arguments and schemas are not entered, because a "type" there is the caller's own data.
      for (const [key, value] of Object.entries(part)) {
        if (typeof value === "object" && !SCHEMA_KEYS.includes(key)) pending.push(fields(value));
      }
    }
  }
  return { size, images, stored, unseen };
}

function countPrompts(prompt: unknown): number {
  // A list of numbers is one prompt, given as tokens.
  if (!Array.isArray(prompt) || typeof prompt[0] === "number") return 1;
  return Math.max(prompt.length, 1);
}

/** Returns the model of the tool that generates images, if a request or a response names it. */
export function imageModelOf(body: Fields): string | undefined {
  const model = entries(body.tools).find((tool) => tool.type === "image_generation")?.model;
  return typeof model === "string" ? model : undefined;
}

function largest(...values: unknown[]): number {
  const numbers = values.map((value) => Number(value) || 0);
  return Math.ceil(Math.min(Math.max(0, ...numbers), NUMBER_MAX));
}

/** Returns whether the provider may add input that the request does not contain. */
function hasUnseenContext(body: Fields): boolean {
  const hosted = hostedTools(body.tools).length > 0;
  // A compaction is a further model call, whose summary is billed as output and then as input.
  const compacts = JSON.stringify(body.context_management ?? "").includes('"compact');
  const usesStoredPrompt = "id" in fields(body.prompt);
  return hosted || compacts || usesStoredPrompt || CONTEXT_KEYS.some((key) => body[key] != null);
}

/** Finds the usage in a provider's response while its body passes by, as JSON or as server-sent events. */

import { entries, type Fields, fields, parse } from "../providers/json.js";
import { BYTES_PER_TOKEN, estimateOutput } from "./output.js";
import { reportedCost } from "./usage.js";

/** A larger document or event passes unread, which bounds memory. */
const BYTES_MAX = 2 ** 26;
export const ID_MAX = 256;
export const UNFINISHED: unknown[] = ["queued", "in_progress"];
/** The second is DeepSeek's. */
const FAILED_FINISHES: unknown[] = ["error", "insufficient_system_resource"];
const LAST_EVENTS: unknown[] = ["message_stop", "response.completed", "response.incomplete"];

export function withBody({ status, statusText, headers, url }: Response, body: Response["body"]): Response {
  const response = new Response(body, { status, statusText, headers: [...headers] });
  return Object.defineProperty(response, "url", { value: url });
}

/** Returns undefined if the text has only white space or a byte order mark. */
function detectFormat(text: string): "json" | "events" | undefined {
  const first = /[^\s\xef\xbb\xbf]/.exec(text)?.[0];
  if (!first) return undefined;
  return first === "{" ? "json" : "events";
}

/**
 * Reads bytes as Latin-1, so that a chunk can end anywhere and the caller gets the same bytes.
 * Passes on nothing of a stream after an error, and the error's own event only if SDKs throw for that.
 */
export class ResponseReader {
  /** The latest object with a usage, in the format of a response that is not streamed. */
  answer?: Fields;
  /** True if `answer` covers all the output. */
  hasFullUsage = false;
  /** True if no later event can change `answer`. */
  isUsageFinal = false;
  hasError = false;
  /** True once the model has finished its output. The usage may still follow. */
  hasOutputEnded = false;
  /** True after the event that closes a stream. */
  hasLastEvent = false;
  /** The last status that the response has stated. */
  status: unknown;
  /** The highest charge that the provider has reported, in millionths of a dollar. */
  reportedMicros?: number;
  /** The ID of a response that the provider continues without this connection. */
  backgroundId?: string;
  /** Called once, as soon as that ID is known. */
  onBackground?: (id: string) => void;
  /** The output so far: its estimated model tokens, and the events with output, each of which has at least one. */
  outputTokens = 0;
  outputEvents = 0;
  /** The first error of the body or of a choice. */
  error?: Fields;
  /** Called for that error, before the caller sees it. */
  onError?: (error: Fields) => void;
  /** The number of choices that have not stated why they finished. */
  #unfinishedChoices: number;
  readonly #hidesUsage: boolean;
  /** The first byte shows the format, because not every server sends the right content type. */
  #format?: "json" | "events" | "unread";
  #buffered = "";

  /** `hidesUsage` removes the event that only reports usage, because the caller may expect a choice in each event. */
  constructor(choices: number, hidesUsage: boolean) {
    this.#unfinishedChoices = choices;
    this.#hidesUsage = hidesUsage;
  }

  get isStream(): boolean {
    return this.#format === "events";
  }

  /** Reads a chunk, and returns the bytes for the caller. Events are passed on whole. */
  feed(chunk: Uint8Array): Uint8Array {
    if (this.#format === "unread") return chunk;
    const added = Buffer.from(chunk).toString("latin1");
    this.#format ??= detectFormat(added);
    if (!this.#format) return chunk;
    this.#buffered += added;
    if (this.#format === "json") this.outputTokens = Math.floor(this.#buffered.length / BYTES_PER_TOKEN);

    // A blank line ends an event. A partial one stays in `#buffered`, and so does a JSON document until its end.
    let passed = "";
    if (this.#format === "events" && /[\r\n]/.test(added)) {
      const events = this.#buffered.split(/(?<=\n\n|\r\r|\r\n\r\n)/);
      const isLastEventWhole = /(\n\n|\r\r|\r\n\r\n)$/.test(this.#buffered.slice(-4));
      this.#buffered = isLastEventWhole ? "" : (events.pop() ?? "");
      passed = events.filter((event) => this.#readEvent(event)).join("");
    }
    const bytes = this.#format === "json" ? chunk : Buffer.from(passed, "latin1");
    if (this.#buffered.length <= BYTES_MAX) return bytes;
    // The text is too large to read. Pass on what was held back, and all further chunks.
    const withheld = Buffer.from(this.#format === "json" ? "" : this.#buffered, "latin1");
    this.#format = "unread";
    this.#buffered = "";
    return Buffer.concat([bytes, withheld]);
  }

  /** Reads what is left at the end of the body, and returns the bytes that the caller has not yet got. */
  end(): Uint8Array {
    if (this.#format === "events") {
      // The end alone does not set `hasFullUsage`, because a stream also ends cleanly if a proxy cuts it off.
      const isPassedOn = this.#readEvent(this.#buffered);
      return Buffer.from(isPassedOn ? this.#buffered : "", "latin1");
    }
    const document = fields(parse(this.#buffered.slice(this.#buffered.indexOf("{"))));
    this.hasError = Boolean(document.error) || document.status === "failed";
    if (this.hasError) this.#noteError(document.error || { code: "failed" });
    this.hasOutputEnded = this.#format === "unread" || Object.keys(document).length > 0;
    if (this.#noteAnswer(document)) this.hasFullUsage = !UNFINISHED.includes(document.status);
    return new Uint8Array();
  }

  /** Reads one event of Anthropic's messages, OpenAI's responses or a chat. Returns whether the caller gets it. */
  #readEvent(text: string): boolean {
    const lines = text.replace(/^\xef\xbb\xbf/, "").split(/[\r\n]+/);
    const dataLines = lines.filter((line) => line.startsWith("data:"));
    const data = dataLines.map((line) => line.slice("data:".length)).join("\n");
    const event = fields(parse(data));
    const tokens = estimateOutput(event);
    this.outputTokens += tokens;
    if (tokens) this.outputEvents += 1;

    const followsError = this.error !== undefined;
    const isForCaller = this.#readState(event, data);
    const makesSdkThrow = Boolean(event.error) || event.type === "error";
    return isForCaller && !followsError && (!this.error || makesSdkThrow);
  }

  /** Notes an event's error, end and usage. Returns false for a usage that the caller has not asked for. */
  #readState(event: Fields, data: string): boolean {
    this.hasError ||= Boolean(event.error) || event.type === "error" || event.type === "response.failed";
    if (this.hasError) this.#noteError(event.error || (event.response ? fields(event.response).error : event));
    this.hasLastEvent ||= data.trim() === "[DONE]" || LAST_EVENTS.includes(event.type);
    this.hasOutputEnded ||= this.hasLastEvent;

    if (data.trim() === "[DONE]") {
      // The last usage of a chat covers everything, unless an error has cut the stream short.
      const isCutShort = this.hasError && !this.hasFullUsage;
      this.hasFullUsage = this.answer !== undefined && !isCutShort;
      this.isUsageFinal = this.hasFullUsage;
    } else if (event.type === "message_start") {
      this.#noteAnswer(fields(event.message));
    } else if (event.type === "message_delta" && event.usage) {
      this.#readUsageDelta(fields(event.usage));
    } else if (event.type === "message_stop") {
      this.isUsageFinal = this.hasFullUsage;
    } else if (event.response) {
      const response = fields(event.response);
      if (this.#noteAnswer(response)) {
        this.hasFullUsage = !UNFINISHED.includes(response.status);
        this.isUsageFinal = this.hasFullUsage;
      }
    } else {
      return this.#readChatChunk(event);
    }
    return true;
  }

  /** Replaces the counts of Anthropic's "message_start" with those that a delta states. */
  #readUsageDelta(delta: Fields): void {
    const counts = Object.entries(delta).filter(([, value]) => value !== null);
    const usage = { ...fields(this.answer?.usage), ...Object.fromEntries(counts) };
    this.hasFullUsage = this.#noteAnswer({ ...this.answer, usage }) && "input_tokens" in usage;
  }

  /** Reads a chunk of a chat, and returns whether the caller gets it. Its usage may be only a running total. */
  #readChatChunk(chunk: Fields): boolean {
    const choices = entries(chunk.choices);
    this.#unfinishedChoices -= choices.filter((choice) => choice.finish_reason).length;
    this.hasOutputEnded ||= this.#unfinishedChoices <= 0;
    const hasUsage = this.#noteAnswer(chunk);
    if (!hasUsage) return true;
    const onlyUsage = !choices.length && !chunk.error;
    // OpenAI sends the final usage in a chunk whose list of choices is empty.
    const isFinalUsage = onlyUsage && "choices" in chunk;
    this.hasFullUsage = this.#unfinishedChoices <= 0 || isFinalUsage;
    const isHidden = onlyUsage && this.#hidesUsage;
    return !isHidden;
  }

  #noteError(error: unknown): void {
    if (this.error) return;
    this.error = typeof error === "object" ? fields(error) : { message: error };
    this.onError?.(this.error);
  }

  /** Notes the status, the background ID and the usage of an answer. Returns whether it has a usage. */
  #noteAnswer(answer: Fields): boolean {
    const failedChoice = entries(answer.choices).find(
      (each) => each.error || FAILED_FINISHES.includes(each.finish_reason),
    );
    if (failedChoice) this.#noteError(failedChoice.error || { code: failedChoice.finish_reason });
    this.status = failedChoice ? "failed" : (answer.status ?? this.status);
    // An unfinished status shows background work only in a JSON document, because every stream starts as unfinished.
    const isUnfinishedDocument = this.#format === "json" && UNFINISHED.includes(answer.status);
    const isBackground = answer.background === true || isUnfinishedDocument;
    if (isBackground && !this.backgroundId && typeof answer.id === "string" && answer.id.length <= ID_MAX) {
      this.backgroundId = answer.id;
      this.onBackground?.(answer.id);
    }
    if (!Object.keys(fields(answer.usage)).length) return false;
    const reported = reportedCost(fields(answer.usage));
    if (reported !== undefined) this.reportedMicros = Math.max(reported, this.reportedMicros ?? 0);
    this.answer = answer;
    return true;
  }
}

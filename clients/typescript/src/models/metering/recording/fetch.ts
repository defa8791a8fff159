/** Records the requests of a metered `fetch`. A replay never comes to the meter, so it needs no budget and no shared limit. */

import { TenureError } from "../../../base/errors.js";
import { attach } from "../../../durable/attachment.js";
import { currentMeteredRun } from "../../current.js";
import { ProviderError } from "../../providers/body-errors.js";
import { failWithoutRetry, lastFailures } from "../../providers/rejections.js";
import { kindOf } from "../requests.js";
import { withBody } from "../responses.js";
import { identify } from "./identity.js";
import { memoryOf, RequestStep } from "./steps.js";
import { liveStream, storedStream } from "./streams.js";
import { bodyOf, type Stored, Tape } from "./tape.js";

const EXPIRED = [404, 410];

/** Ends the step of a request whose caller gets an error response. */
class RequestFailed extends Error {}

/** Wraps `send`, so that each model request is a step, which the polls of a background response complete. */
export function withRecording(send: typeof fetch): typeof fetch {
  return async function recording(input, init): Promise<Response> {
    const metered = currentMeteredRun();
    if (!metered) return send(input, init);
    const run = { ...metered, state: attach(metered.context) };
    const original = typeof input === "object" && "url" in input ? input : undefined;
    const url = new URL(original?.url ?? String(input));
    const path = url.pathname.replace(/\/+$/, "");
    // The query is left out, because it can contain an API key.
    const endpoint = url.host + path;
    const method = (init?.method ?? original?.method ?? "GET").toUpperCase();
    const mayBePoll = method === "GET" && url.searchParams.get("stream") !== "true";
    // Set if this polls a background response of this attempt: its waiting step, or its stored result.
    const polled = mayBePoll ? memoryOf(run).background.get(endpoint) : undefined;
    // A nested request is not recorded, because the enclosing step, effect or turn stores its own result.
    const isTopLevelModelCall = () => kindOf(method, path) === "model" && run.state.scope.inside.length === 0;
    if (!polled && !isTopLevelModelCall()) return send(input, init);
    const headers = new Headers(init?.headers ?? original?.headers);
    const signal = init?.signal ?? original?.signal;
    signal?.throwIfAborted();

    const retrieve = (id: string): Promise<Response> => {
      const others = [...headers].filter(([name]) => !name.startsWith("content-"));
      const options = { ...init, method: "GET", headers: others, body: undefined, signal };
      return send(`${url.origin}${path}/${encodeURIComponent(id)}${url.search}`, options);
    };
    try {
      if (polled instanceof RequestStep) return await poll(polled, endpoint, () => send(input, init));
      if (polled) return rebuild(polled);
      const given = init?.body ?? original?.body;
      const body = typeof given === "string" ? given : Buffer.from(await new Response(given).arrayBuffer());
      const step = new RequestStep(run, identify(endpoint, body));
      return await new Recording(step, endpoint, () => send(input, { ...init, body }), retrieve).respond();
    } catch (error) {
      if (error instanceof TenureError) lastFailures.set(run.account, error);
      return failWithoutRetry(error, headers);
    }
  };
}

/** One model request. `retrieve` fetches a background response. */
class Recording {
  #response: Response | undefined;

  constructor(
    private readonly step: RequestStep,
    private readonly endpoint: string,
    private readonly send: () => Promise<Response>,
    private readonly retrieve: (id: string) => Promise<Response>,
  ) {}

  /** Returns the live response if the request had to be sent, or else one that is rebuilt from its step. */
  async respond(): Promise<Response> {
    const { step } = this;
    let stored: Stored | undefined;
    try {
      stored = await step.begin(() => this.#ask());
    } catch (error) {
      // The caller finds these in the response. An SDK would take an error of `fetch` itself for a failed connection.
      const isInResponse = error instanceof RequestFailed || error instanceof ProviderError;
      if (isInResponse && this.#response) return this.#response;
      this.#response?.body?.cancel().catch(() => {});
      throw error;
    }

    const live = this.#response;
    if (live && step.identity.isStream) return withBody(live, liveStream(step, live));
    step.shown.end();
    if (stored?.background) step.memory.background.set(`${this.endpoint}/${stored.background}`, stored);
    // `stored` is missing only for a pending response, which is always live.
    if (live || !stored) return live as Response;
    return rebuild(stored, step.identity.isStream ? storedStream(step, stored) : undefined);
  }

  /** Sends the request, and returns the result to store. A stream or a pending response has none yet. */
  async #ask(): Promise<Stored | undefined> {
    const { step } = this;
    const { isStream, isBackground } = step.identity;
    if (isStream) {
      this.#accept(await this.send());
      return undefined;
    }

    const resumed = isBackground ? await this.#resume() : undefined;
    const tape = resumed ?? (await readWhole(this.#accept(await this.send())));
    const id = isBackground ? tape.reader.backgroundId : undefined;
    if (tape.isSuccess) return tape.pack(step.times, id);
    if (!tape.isPending || !id)
      throw new RequestFailed(`the response is ${tape.hasFailed ? "an error" : "incomplete"}`);
    // The provider is still working. The stored ID lets a later attempt resume, and `poll` completes the step.
    if (!resumed) await step.saveTicket(id);
    step.memory.background.set(`${this.endpoint}/${id}`, step);
    return undefined;
  }

  /** Fetches the response that an earlier try has started. Returns undefined if the model must be asked. */
  async #resume(): Promise<Tape | undefined> {
    const ticket = await this.step.loadTicket();
    if (!ticket) return undefined;
    const response = await this.retrieve(ticket.id);
    if (EXPIRED.includes(response.status)) {
      await response.body?.cancel();
      return undefined;
    }
    const tape = await readWhole(this.#accept(response));
    if (tape.hasFailed) return undefined;
    this.step.reach(ticket.times);
    return tape;
  }

  /** Keeps the response for the caller. Fails the step if it has an error status. */
  #accept(response: Response): Response {
    this.#response = response;
    if (!response.ok) throw new RequestFailed(`HTTP ${response.status} ${response.statusText}`.trim());
    return response;
  }
}

/** Fetches a pending background response. Once that has ended, saves or fails the step that has started it. */
async function poll(step: RequestStep, endpoint: string, send: () => Promise<Response>): Promise<Response> {
  const { background } = step.memory;
  const response = await send();
  const tape = response.ok ? await step.run.account.saving(step.key, () => readWhole(response)) : undefined;
  if (tape?.isSuccess) {
    const stored = tape.pack(step.times, endpoint.split("/").at(-1));
    await step.save(stored);
    background.set(endpoint, stored);
  } else if (tape?.hasFailed || EXPIRED.includes(response.status)) {
    const wasWaiting = background.delete(endpoint);
    if (wasWaiting) step.fail("the background response has failed");
  }
  return response;
}

/** Records a copy of the whole body, so that the caller can still read it. */
async function readWhole(response: Response): Promise<Tape> {
  const tape = new Tape(response.headers);
  tape.feed(new Uint8Array(await response.clone().arrayBuffer()));
  tape.reader.end();
  return tape;
}

function rebuild(stored: Stored, stream?: ReadableStream<Uint8Array>): Response {
  return new Response(stream ?? new Uint8Array(bodyOf(stored)), { headers: stored.headers });
}

/** The bodies of recorded streams. */

import { AsyncResource } from "node:async_hooks";
import type { RequestStep } from "./steps.js";
import { bodyOf, type Stored, Tape } from "./tape.js";

/** Passes a stream on while recording it. Its end is withheld until it is stored, because the caller acts on that. */
export function liveStream(step: RequestStep, response: Response): ReadableStream<Uint8Array> {
  const source = (response.body ?? new Blob([]).stream()).getReader();
  const tape = new Tape(response.headers, step.identity.choices);
  const { path, context } = step.run.state;
  let isRecording = true;
  context.unfinished.add(step);

  async function* record(): AsyncGenerator<Uint8Array> {
    while (!tape.isOver) {
      // The cost arrives with the last chunk.
      const { done, value } = await step.run.account.saving(step.key, () =>
        path.whileOpen(step.key, () => source.read()),
      );
      if (!isRecording) return; // The caller has cancelled the stream during the read.
      if (done) {
        tape.reader.end();
        break;
      }
      const mayPass = tape.feed(value);
      if (mayPass) yield value;
    }
    isRecording = false;
    if (tape.isSuccess) await step.endStream(tape.pack(step.times));
    else step.fail(tape.hasFailed ? "the response is an error" : "the response was cut off");
    step.shown.end();
    context.unfinished.delete(step);
    yield tape.withheld;
  }

  async function* chunks(): AsyncGenerator<Uint8Array> {
    try {
      yield* record();
    } catch (error) {
      step.fail(error);
      source.cancel(error).catch(() => {});
      context.unfinished.delete(step);
      throw error;
    }
    // Whatever follows the last event is passed on without being recorded.
    for (let rest = await source.read(); !rest.done; rest = await source.read()) yield rest.value;
  }

  return streamOf(chunks(), (reason) => {
    if (isRecording) step.abandon();
    isRecording = false;
    return source.cancel(reason);
  });
}

/** Replays a stream. Its end waits for its position, so concurrent streams end in their recorded order. */
export function storedStream(step: RequestStep, stored: Stored): ReadableStream<Uint8Array> {
  async function* chunks(): AsyncGenerator<Uint8Array> {
    const body = bodyOf(stored);
    yield body.subarray(0, stored.live);
    await step.endStream();
    yield body.subarray(stored.live);
  }
  return streamOf(chunks());
}

function streamOf(chunks: AsyncIterator<Uint8Array>, cancel?: (reason: unknown) => Promise<void>) {
  // The reader may be in another context, such as that of a step.
  const next = AsyncResource.bind(() => chunks.next());
  return new ReadableStream<Uint8Array>({
    async pull(controller) {
      let chunk = await next();
      while (!chunk.done && !chunk.value.length) chunk = await next();
      if (chunk.done) controller.close();
      else controller.enqueue(new Uint8Array(chunk.value));
    },
    cancel,
  });
}

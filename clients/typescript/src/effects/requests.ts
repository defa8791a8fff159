/**
 * Observes the HTTP requests of an effect through Node's diagnostics channels. An error alone can hide a doubt: `fetch`
 * does not throw for a 500, and neither a followed redirect nor an SDK's earlier tries leave a trace in the error.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import { subscribe } from "node:diagnostics_channel";
import { type EventEmitter, errorMonitor } from "node:events";
import { classifyError, outcomeOfStatus } from "./outcomes.js";

interface Message {
  request: EventEmitter;
  response: { statusCode: number };
  error: unknown;
}

/** Effects can be nested, and a request belongs to all that enclose it. */
const current = new AsyncLocalStorage<RequestLog[]>();
const logs = new WeakMap<object, RequestLog[]>();
let subscribed = false;

export class RequestLog {
  count = 0;
  /** The number of requests without a success, a clear rejection or a failure to connect. */
  private unsettled = 0;
  private redirected = false;

  get hasDoubt(): boolean {
    return this.unsettled > 0;
  }

  observe<T>(work: () => T): T {
    if (!subscribed) RequestLog.subscribe();
    return current.run([...(current.getStore() ?? []), this], work);
  }

  private static subscribe(): void {
    subscribed = true;
    const on = (name: string, listener: (message: Message) => void): void =>
      subscribe(name, (message) => listener(message as Message));
    const settle = (request: object, certain: boolean): void => {
      if (certain) for (const log of logs.get(request) ?? []) log.unsettled--;
      logs.delete(request);
    };
    const started = ({ request }: Message): void => {
      const enclosing = current.getStore();
      if (!enclosing) return;
      logs.set(request, enclosing);
      for (const log of enclosing) {
        log.count++;
        log.unsettled += log.redirected ? 2 : 1; // any failure after a followed redirect is in doubt
      }
      request.once?.(errorMonitor, (error) => settle(request, classifyError(error) === "notDone"));
    };
    const answered = ({ request, response: { statusCode } }: Message): void => {
      if (statusCode < 200) return;
      for (const log of logs.get(request) ?? []) log.redirected ||= statusCode === 307 || statusCode === 308;
      settle(request, statusCode < 300 || outcomeOfStatus(statusCode) === "notDone");
    };
    on("undici:request:create", started);
    on("http.client.request.start", started);
    on("undici:request:headers", answered);
    on("http.client.response.finish", answered);
    on("undici:request:error", ({ request, error }) => settle(request, classifyError(error) === "notDone"));
  }
}

/** Warns about model calls over a WebSocket. No SDK sends them through `fetch`, and Node publishes only the handshake. */

import { subscribe } from "node:diagnostics_channel";
import { warnOnce } from "../../base/log.js";
import { currentMeteredRun, type MeteredRun } from "../current.js";
import { unpricedWarning } from "./fees.js";

const MODEL_SOCKET = /\/(responses|realtime|live)(?=\/|$)|BidiGenerate/;

/** A request of `node:http`, which the package `ws` uses, or of Node's own `WebSocket`. */
type Handshake = { path?: string; upgrade?: unknown; getHeader?(name: string): unknown };

/** The APIs of the sockets that were opened outside a run, and that any run may use. */
const shared = new Set<string>();
let watching = false;

export function watchWebSockets(): void {
  if (watching) return;
  watching = true;
  for (const channel of ["http.client.request.start", "undici:request:create"]) subscribe(channel, onRequest);
}

export function warnAboutWebSockets({ account, context }: MeteredRun, apis: Iterable<string> = shared): void {
  if (!account.capsDollars) return;
  for (const api of apis) {
    warnOnce(context.log, `WebSocket ${api}`, unpricedWarning(`the WebSocket to ${api}`));
  }
}

function onRequest(message: unknown): void {
  const { request } = message as { request?: Handshake };
  const upgrade = request?.upgrade ?? request?.getHeader?.("upgrade");
  if (String(upgrade).toLowerCase() !== "websocket") return;
  const api = MODEL_SOCKET.exec(request?.path?.split("?")[0] ?? "")?.[0];
  if (!api) return;
  const run = currentMeteredRun();
  if (run) warnAboutWebSockets(run, [api]);
  else shared.add(api);
}

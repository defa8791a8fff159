/** The clients that are resources without a mark. docs/guide/typescript.md lists their packages. */

import { EventEmitter } from "node:events";
import { get } from "../properties.js";

/**
 * Each entry is the name of a class, and the path to a method that tells it from other classes of that name.
 * `Object` and `Function` stand for clients without a class of their own. No package is imported.
 */
export const KNOWN_CLIENTS: Record<string, string[]> = {
  tenure: ["Agent.idempotent", "HeldLease.release"],
  "node:globals": ["AbortController.abort", "AbortSignal.throwIfAborted", "Timeout.unref", "Object.Console"],
  "node:async_hooks": ["AsyncLocalStorage.getStore"],
  "node:http": ["Agent.addRequest", "ServerResponse.writeHead"],
  "node:net": ["Socket.setNoDelay", "Server.getConnections"],
  "node:test": ["Function.mock.mockImplementation", "TestContext.diagnostic"],
  jest: ["Function.mockImplementation"],
  ai: ["Object.doGenerate", "Object.doEmbed", "Function.languageModel", "ToolLoopAgent.generate"],
  "@ai-sdk/mcp": ["DefaultMCPClient.callTool"],
  "@modelcontextprotocol/sdk": ["Client.callTool"],
  openai: ["OpenAI.chat.completions.create"],
  "@anthropic-ai/sdk": ["Anthropic.messages.create"],
  "@google/genai": ["GoogleGenAI.models.generateContent"],
  axios: ["Function.interceptors.request.use"],
  got: ["Function.paginate.all"],
  undici: ["Dispatcher.compose", "DispatcherBase.dispatch"],
  "@grpc/grpc-js": ["Client.makeUnaryRequest"],
  pg: ["Client.escapeIdentifier", "Pool.newClient"],
  "@prisma/client": ["Object.$transaction"],
  knex: ["Function.queryBuilder"],
  mongodb: ["MongoClient.startSession", "Db.listCollections"],
  ioredis: ["Redis.defineCommand"],
  "@aws-sdk": ["Client.middlewareStack.resolve"],
  stripe: ["Stripe.paymentIntents.create"],
  "@slack/web-api": ["WebClient.apiCall"],
  resend: ["Resend.emails.send"],
  nodemailer: ["Mail.transporter.send"],
  pino: ["Object.setBindings"],
  "@opentelemetry/api": ["Object.startActiveSpan", "Object.spanContext"],
  "p-queue": ["PQueue.onIdle"],
  bottleneck: ["Bottleneck.schedule"],
  zod: ["Object.safeParseAsync"],
};

const methodsByClass = new Map<string, string[][]>();
for (const entry of Object.values(KNOWN_CLIENTS).flat()) {
  const [name = "", ...path] = entry.split(".");
  methodsByClass.set(name, [...(methodsByClass.get(name) ?? []), path]);
}

/**
 * Returns whether a value is a known client. `className` is that of its class, or of a base class.
 * A subclass of `EventEmitter` is none, because an application's own classes extend that.
 */
export function isKnownClient(value: object, className: string): boolean {
  if (value === globalThis.fetch || Object.getPrototypeOf(value) === EventEmitter.prototype) return true;
  // A strict proxy around settings throws for an unknown name. A mock's proxy has its names only when they are read.
  const mayHave = ([name = ""]: string[]) => typeof value === "function" || name in value;
  const hasMethod = (path: string[]) => mayHave(path) && typeof get(value, ...path) === "function";
  return methodsByClass.get(className)?.some(hasMethod) ?? false;
}

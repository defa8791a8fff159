/** The destination of the client's messages. */

import { now } from "./clock.js";

/** `console`, pino and winston all fit. */
export interface Logger {
  info(message: string): void;
  warn(message: string): void;
  error(message: string): void;
}

const write = (message: string): void => console.error(`tenure: ${message}`);

export const standardError: Logger = { info: write, warn: write, error: write };
export const silent: Logger = { info() {}, warn() {}, error() {} };

const TOPICS_MAX = 10_000;
/** The topics of each logger, least recently used first. */
const warned = new WeakMap<Logger, Set<string>>();

export function warnOnce(log: Logger, topic: string, message: string): void {
  const topics = warned.get(log) ?? new Set();
  // Deleting and adding the topic moves it to the end, so the least recently used one is dropped.
  const hasWarned = topics.delete(topic);
  if (!hasWarned) log.warn(message);
  topics.add(topic);
  warned.set(log, topics);
  if (topics.size > TOPICS_MAX) topics.delete(topics.values().next().value as string);
}

const FAMILY_NAMES_MAX = 10;
const FAMILY_WINDOW_MS = 60_000;
/** The leaders that each logger has named within the window, by family and cause. */
const named = new WeakMap<Logger, { since: number; byTopic: Map<string, Set<string>> }>();

/**
 * Logs a message about a leader, unless ten others of its family have had the same cause within a minute.
 * Here, all names without a colon count as one family.
 */
export function logByFamily(log: Logger, level: keyof Logger, name: string, cause: string, message: string): void {
  let window = named.get(log);
  if (!window || now() - window.since >= FAMILY_WINDOW_MS) window = { since: now(), byTopic: new Map() };
  named.set(log, window);
  const topic = `${name.slice(0, name.indexOf(":") + 1)} ${cause}`;
  const names = window.byTopic.get(topic) ?? new Set();
  window.byTopic.set(topic, names);
  if (!names.has(name) && names.size >= FAMILY_NAMES_MAX) return;
  const isLast = !names.has(name) && names.add(name).size === FAMILY_NAMES_MAX;
  log[level](isLast ? `${message} (omitted for further leaders like it, for up to a minute)` : message);
}

const wrappers = new WeakMap<Logger, Logger>();

/** Wraps a user's logger, so that its failure cannot keep a run from being reported. */
export function neverThrowing(logger: Logger): Logger {
  const guarded = (level: keyof Logger) => (message: string) => {
    try {
      logger[level](message);
    } catch {
      write(message);
    }
  };
  // Agents that share a logger share its wrapper, and so the warnings that it has logged.
  const wrapper = wrappers.get(logger) ?? { info: guarded("info"), warn: guarded("warn"), error: guarded("error") };
  wrappers.set(logger, wrapper);
  return wrapper;
}

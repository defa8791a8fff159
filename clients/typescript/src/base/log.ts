/** The destination of the client's messages. */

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

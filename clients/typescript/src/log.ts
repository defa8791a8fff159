/** The destination of the client's messages. */

/** `console`, pino and winston all fit. */
export interface Logger {
  info(message: string): void;
  warn(message: string): void;
  error(message: string): void;
}

const write = (message: string): void => console.error(`tenure: ${message}`);

export const standardError: Logger = { info: write, warn: write, error: write };

const warned = new WeakMap<Logger, Set<string>>();

export function warnOnce(log: Logger, topic: string, message: string): void {
  const topics = warned.get(log) ?? new Set();
  if (!topics.has(topic)) log.warn(message);
  warned.set(log, topics.add(topic));
}

/** Wraps a user's logger, so that its failure cannot keep a run from being reported. */
export function neverThrowing(logger: Logger): Logger {
  const guarded = (level: keyof Logger) => (message: string) => {
    try {
      logger[level](message);
    } catch {
      write(message);
    }
  };
  return { info: guarded("info"), warn: guarded("warn"), error: guarded("error") };
}

/** Passes a session's events to its listeners. Each of thousands of leaders receives only what concerns its name. */

import { create } from "@bufbuild/protobuf";
import { type SwitchesChanged, SwitchesChangedSchema } from "../../base/generated/tenure/v1/session_pb.js";
import { type Switch, SwitchScope } from "../../base/generated/tenure/v1/switch_pb.js";
import type { Logger } from "../../base/log.js";
import type { SessionEvent } from "./types.js";

type Listener = (event: SessionEvent) => void;

/** The key of the listeners without a name, and of the switches that apply to all names. */
const ALL = undefined;
type Key = string | typeof ALL;

export class Listeners {
  readonly #byName = new Map<Key, Set<Listener>>();
  #switches = create(SwitchesChangedSchema);
  #switchesByName = new Map<Key, Switch[]>();

  constructor(private readonly log: Logger) {}

  /** Implements `Session.subscribe`. */
  add(listener: Listener, name: Key): () => void {
    const listeners = this.#byName.get(name) ?? new Set();
    this.#byName.set(name, listeners.add(listener));
    listener({ case: "switches", value: this.#switchesOf(name) });
    return () => {
      if (listeners.delete(listener) && !listeners.size) this.#byName.delete(name);
    };
  }

  dispatch(event: SessionEvent): void {
    const { case: kind, value } = event;
    const switches = kind === "switches" ? value : kind === "attached" && value.switches;
    const switched = switches ? this.#setSwitches(switches) : [];
    this.#notify(ALL, event);
    if (kind === "leaseLost" || kind === "stepDown") {
      this.#notify(value.name, event);
    } else if (kind === "switches") {
      for (const name of switched) this.#notify(name, { case: kind, value: this.#switchesOf(name) });
    } else if (kind === "attached") {
      const held = new Map(value.held.map((each) => [each.name, [each]]));
      for (const name of listNames(this.#byName)) {
        const own = { ...value, held: held.get(name) ?? [], switches: this.#switchesOf(name) };
        this.#notify(name, { case: kind, value: own });
      }
    }
  }

  /** Returns the names whose switches may have changed. */
  #setSwitches(message: SwitchesChanged): string[] {
    const before = this.#switchesByName;
    const after = new Map<Key, Switch[]>();
    for (const each of message.switches) {
      const name = each.scope === SwitchScope.JOB ? each.job : ALL;
      after.set(name, [...(after.get(name) ?? []), each]);
    }
    this.#switches = message;
    this.#switchesByName = after;
    const affectsAll = identify(before.get(ALL)) !== identify(after.get(ALL));
    return listNames(affectsAll ? this.#byName : new Map([...before, ...after]));
  }

  #switchesOf(name: Key): SwitchesChanged {
    if (name === ALL) return this.#switches;
    return { ...this.#switches, switches: [ALL, name].flatMap((key) => this.#switchesByName.get(key) ?? []) };
  }

  #notify(name: Key, event: SessionEvent): void {
    const listeners = this.#byName.get(name) ?? new Set();
    for (const listener of [...listeners]) {
      try {
        if (listeners.has(listener)) listener(event);
      } catch (error) {
        this.log.error(`the event ${event.case} could not be handled: ${error}`);
      }
    }
  }
}

const listNames = (map: Map<Key, unknown>): string[] => [...map.keys()].filter((key) => key !== ALL);

const identify = (switches: Switch[] = []): string => switches.map((each) => `${each.switchId} ${each.mode}`).join();

/** Runs the agents of a tree as a framework and its adapter would, on the real `Loop`. See chaos/handlers/agents.py. */

import assert from "node:assert/strict";
import { currentDurableRun } from "../../src/durable/attachment.js";
import { Loop } from "../../src/models/loops/loop.js";
import { identifyData } from "../../src/models/loops/shared-data.js";
import { isTold } from "../../src/models/loops/tools.js";
import { type Process, readAnswer } from "./services.js";
import { type Agent, type Effect, functionOf, join, type Step, type Tool, type Turn } from "./trees.js";

export type Body = () => Promise<unknown>;

/** The interpreter of the other nodes. */
interface Calls {
  readonly process: Process;
  request(node: Step | Effect | Turn, site: string, value: string): Promise<unknown>;
  callWrapped(node: Step | Effect | Agent, site: string, value: string, body: Body): Promise<unknown>;
  observe(name: string, site: string, value: string, call: Body): Promise<string>;
  noteOutcome(kind: string, name: string, site: string, value: string, call: Body): Promise<string>;
}

/** An agent's context. Each change reaches an array, an object and a number. */
class State {
  readonly notes: string[] = [];
  readonly marks: Record<string, boolean> = {};
  total = 0;

  constructor(readonly customer: string) {}

  write(note: string): void {
    this.notes.push(note);
    this.marks[note] = true;
    this.total++;
  }
}

export class AgentRun {
  readonly #site: string;
  readonly #state: State;

  constructor(
    private readonly calls: Calls,
    private readonly node: Agent,
    private readonly items: string,
    state?: State,
  ) {
    this.#site = node.label + items;
    this.#state = state ?? new State(this.#nameIn("state"));
  }

  async run(first: string): Promise<string> {
    let value = first;
    let loop: Loop | undefined;
    for (const turn of this.node.turns) {
      loop ??= this.#startLoop(value);
      value = await this.#runTurn(loop, turn, value);
      if (!turn.ends_loop && turn !== this.node.turns.at(-1)) continue;
      await loop.finish();
      loop = undefined;
      this.calls.process.note("finished", { function: "agent", site: this.#site });
    }
    return this.node.shares_state ? value : join([value, this.#read()]);
  }

  #nameIn(place: Agent["named_by"]): string {
    return this.node.named_by === place ? `for ${this.#site}` : "";
  }

  get #prompt() {
    const built = this.#nameIn("prompt");
    return { text: `Help. ${built}`, built };
  }

  #startLoop(value: string): Loop {
    const run = currentDurableRun() ?? assert.fail();
    const hasKey = this.node.named_by === "key";
    const subject = hasKey
      ? [this.#site, value]
      : [value, this.#nameIn("message"), identifyData(run.state.scope, this.#state)];
    return new Loop(run, `agent${this.node.label}`, subject, hasKey);
  }

  #read(): string {
    const { notes, marks, total } = this.#state;
    const rest = [...Object.keys(marks).sort(), String(total)];
    const content = join([...notes.toSorted(), ...rest]);
    const seen = this.node.keeps_order ? join([...notes, ...rest]) : content;
    this.calls.process.note("read", { function: "agent", site: this.#site, value: content, answer: seen });
    return seen;
  }

  async #runTurn(loop: Loop, turn: Turn, value: string): Promise<string> {
    const site = turn.label + this.items;
    const ask = () => this.calls.request(turn, site, value);
    const answer = await this.calls.observe(functionOf(turn), site, value, () => loop.turn(this.#prompt, ask));
    const argument = turn.reads ? join([answer, this.#read()]) : answer;
    const tools = turn.tools.map((tool, index) => this.#runTool(loop, index, tool, argument));
    await Promise.allSettled(tools);
    return join([answer, ...(await Promise.all(tools))]);
  }

  #runTool(loop: Loop, index: number, tool: Tool, value: string): Promise<string> {
    const node = tool.call;
    const name = functionOf(node);
    const site = node.label + this.items;
    const perform = () => this.#perform(tool, site, value);
    const invoke = tool.is_decorated ? () => this.calls.callWrapped(node, site, value, perform) : perform;
    const kind = tool.is_decorated ? "wrapped" : node.kind === "effect" ? "effect" : "step";
    return this.calls.observe(name, site, value, async () => {
      const call = { index, name, input: { site, value }, kind, invoke, context: {}, state: this.#state } as const;
      const result = await loop.tool(this.#prompt, { ...call, oneWrite: true });
      if (!isTold(result)) return result;
      const { message } = result.$told;
      return `told-${/^(reject|defer|lose|time_out)/.test(message) ? message : "denied"}`;
    });
  }

  async #perform({ call: node, writes_before, writes_after }: Tool, site: string, value: string): Promise<unknown> {
    if (writes_before) this.#state.write(`in${site}`);
    const result =
      node.kind === "agent"
        ? await this.calls.noteOutcome("computed", functionOf(node), site, value, () =>
            new AgentRun(this.calls, node, this.items, node.shares_state ? this.#state : undefined).run(value),
          )
        : await this.calls.request(node, site, value);
    if (writes_after) this.#state.write(readAnswer(result));
    return result;
  }
}

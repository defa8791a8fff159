/** The inputs of a loop without a key: its contexts, and the variables that its tools have captured. */

import { isPlainObject } from "../../base/codec/json.js";
import { quoted } from "../../base/descriptions.js";
import { isArrow, listCaptured, usesThis, type Variable } from "../../base/inputs/closures.js";
import { Inputs, type Options, type Root } from "../../base/inputs/inputs.js";
import { digestCaptured } from "../../base/inputs/older-digests.js";
import { type Part, SKIPPED } from "../../base/inputs/walk.js";
import { adviseVaries } from "../../durable/explanations.js";
import type { RunState } from "../../durable/state.js";

export interface Tool {
  execute?: unknown;
}

/** The part of a seat's stored input that these make. */
export interface RecordedInputs {
  /** Missing before release 0.11.0. */
  readonly inputs?: string | undefined;
  /** For each tool that has captured data, the digest of older-digests.ts. */
  readonly captured?: Record<string, string>;
}

/** The first copy of each tool. A tool that serves several runs counts by that, because its caches and counters change. */
const firstCopies = new WeakMap<object, { run: symbol; varies: string; part: Part }>();

export class LoopInputs {
  #inputs: Inputs;
  readonly #captured: Record<string, string> = {};
  /** The tools in which the walk has read everything. */
  readonly #wholeTools = new Set<string>();
  readonly options: Options;
  #globals: Variable[] | undefined;

  /** Throws if an input is unsupported. */
  constructor(
    private readonly state: RunState,
    agent: string,
    readonly varies: readonly string[],
    private readonly contexts: Root[],
    private readonly tools: Record<string, Tool>,
  ) {
    this.options = {
      failure: `the loop of agent ${quoted(agent)} has not started`,
      varies,
      advise: (name) => `${adviseVaries([name], varies, "adapter")}, or name the work with its { key }`,
      isIgnored: state.reading.isIgnored,
      isGlobal: (variable) => this.#isGlobal(variable),
    };
    for (const [name, { execute }] of Object.entries(tools)) {
      const digest = digestCaptured(execute, state.reading, (variable) => this.#isGlobal(variable));
      if (digest) this.#captured[name] = digest;
    }
    // With a context, the author has said where the customer is, so a tool may capture objects without a mark.
    const hasContext = contexts.some(({ value }) => hasContent(value));
    this.#inputs = new Inputs(this.#listRoots(hasContext), this.options);
  }

  hasFields(name: string): boolean {
    return this.#inputs.hasFields(name);
  }

  async readBlobs(): Promise<void> {
    if (this.#inputs.hasBlobs) this.#inputs = await this.#inputs.withBlobs();
  }

  /** Returns the stored form, or undefined if there are no inputs. */
  write(): RecordedInputs | undefined {
    if (this.#inputs.isEmpty && !Object.keys(this.#captured).length) return undefined;
    return { inputs: this.#inputs.write(), captured: this.#captured };
  }

  /** Returns the digests that the inputs have now, after the loop's tools have changed them. */
  writeAgain(): string {
    try {
      return new Inputs(this.#listRoots(true), { ...this.options, isLenient: true }).write();
    } catch {
      return ""; // The loop's own error matters more.
    }
  }

  /** Returns the names of the inputs that differ from the recorded ones, and from those `after` a failed try. */
  listOther({ inputs }: RecordedInputs = {}, after = ""): string[] {
    return inputs ? this.#inputs.listOther(inputs, after) : [];
  }

  /**
   * Returns whether a tool has captured other work than in the recorded loop, so that this is a new loop. Like release
   * 0.10.0, it ignores clocks and credentials. For those, a hold is safer than a second loop.
   */
  isOtherWork({ inputs, captured = {} }: RecordedInputs = {}, after = ""): boolean {
    const differing = inputs ? this.#inputs.findOther(inputs, after).map(({ root }) => root.id) : undefined;
    return Object.entries(this.#captured).some(([name, digest]) => {
      if ((captured[name] ?? digest) === digest) return false;
      if (!differing) return !this.varies.some((each) => !/^(context|toolsContext|options)\b/.test(each));
      return !this.#wholeTools.has(name) || differing.includes(`tools.${name}`);
    });
  }

  #listRoots(isLenient: boolean): Root[] {
    const contexts = this.contexts.map((each) => ({ ...each, value: hasContent(each.value) ? each.value : undefined }));
    return [
      ...contexts,
      ...Object.entries(this.tools).flatMap(([name, tool]) => this.#readTool(name, tool, isLenient)),
    ];
  }

  #readTool(name: string, tool: Tool, isLenient: boolean): Root[] {
    const { execute } = tool;
    if (typeof execute !== "function") return [];
    const run = this.state.id;
    const root = { id: `tools.${name}`, names: [`tools.${name}`], hasBareFields: true, isOptional: true };
    const allowed = JSON.stringify(this.varies);
    const first = firstCopies.get(execute);
    const isMethod = usesThis(execute) && !(isPlainObject(tool) && isArrow(execute));
    if (first && first.run !== run && first.varies === allowed && !isMethod) {
      this.#wholeTools.add(name);
      return [{ ...root, value: first.part }];
    }
    // A method reads its tool, whose description is for the model.
    const varies = isMethod ? [...this.varies, "description", "inputSchema", "outputSchema"] : this.varies;
    const value = isMethod ? tool : execute;
    const inputs = new Inputs([{ ...root, value }], { ...this.options, varies, isLenient });
    const part = inputs.find(root.id) ?? SKIPPED;
    if (!inputs.isPartial) this.#wholeTools.add(name);
    if (!inputs.isPartial && !first) firstCopies.set(execute, { run, varies: allowed, part });
    return [{ ...root, value: part }];
  }

  /** A variable that the handler has captured too belongs to the process. */
  #isGlobal([name, value]: Variable): boolean {
    this.#globals ??= listCaptured(this.state.context.handler);
    return this.#globals.some((each) => each[0] === name && Object.is(each[1], value));
  }
}

/** A framework may pass an empty object for a context that is not given. */
function hasContent(context: unknown): boolean {
  return isPlainObject(context) ? Object.values(context).some((each) => each !== undefined) : context != null;
}

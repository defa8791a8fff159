/** Listing and deciding approval requests. */

import { checkOptions, flag, jobName, text } from "../../base/arguments.js";
import { CHANGE_OPTIONS, type ChangeOptions, defaultActor } from "../../base/audit.js";
import { NotFound } from "../../base/errors.js";
import { type Approval, ApprovalCause, ApprovalService } from "../../base/generated/tenure/v1/approval_pb.js";
import { Decision } from "../../base/generated/tenure/v1/job_pb.js";
import type { Connection } from "../../session/connection/types.js";
import { matches } from "./listing.js";
import { pages } from "./pages.js";

/** A request that waits for a decision. */
export interface ApprovalRequest {
  readonly id: string;
  readonly job: string;
  readonly due: Date;
  readonly cause: "action" | "run" | "change" | "budget";
  readonly explanation: string;
  /** For an action: the name of the effect, and its exact arguments as JSON. */
  readonly function: string;
  readonly arguments: string;
  readonly deadline: Date;
  /** Warnings for the approver, such as that a change weakens the approval policy. */
  readonly warnings: readonly string[];
}

/** The options of `agent.decideApproval`. */
export interface DecideOptions extends ChangeOptions {
  approve: boolean;
}

export async function listApprovals(
  connection: Connection,
  job = "*",
  options: { signal?: AbortSignal } = {},
): Promise<ApprovalRequest[]> {
  checkOptions(options, "listApprovals", { signal: "signal" });
  const { tenant } = connection;
  const list = async (which: object): Promise<Approval[]> => {
    const fetch = (pageToken: string) =>
      connection.unary(ApprovalService.method.listApprovals, { tenant, ...which, pageToken }, options);
    const all: Approval[] = [];
    for await (const page of pages(fetch)) all.push(...page.approvals);
    return all;
  };

  const own = jobName(job, tenant);
  const jobs = own.includes("*") ? { jobPrefix: own.split("*")[0] } : { job: own };
  const found: Approval[] = [];
  for (const each of await list(jobs)) {
    if (!matches(each.job, own)) continue;
    try {
      // A list shortens large requests. An approver needs the exact arguments, so those are fetched one by one.
      const complete = each.shortened ? await list({ approvalId: each.approvalId }) : [each];
      found.push(...complete);
    } catch (error) {
      if (!(error instanceof NotFound)) throw error; // Otherwise it was decided in the meantime.
    }
  }
  return found.map(toApprovalRequest);
}

function toApprovalRequest(approval: Approval): ApprovalRequest {
  return {
    id: approval.approvalId,
    job: approval.job,
    explanation: approval.explanation,
    function: approval.function,
    arguments: approval.arguments,
    warnings: approval.warnings,
    cause: String(ApprovalCause[approval.cause] ?? approval.cause).toLowerCase() as ApprovalRequest["cause"],
    due: new Date(Number(approval.dueWallMs)),
    deadline: new Date(Number(approval.deadlineWallMs)),
  };
}

export async function decideApproval(
  connection: Connection,
  request: ApprovalRequest | string,
  options: DecideOptions,
): Promise<void> {
  checkOptions(options, "decideApproval", { approve: "any", ...CHANGE_OPTIONS });
  const { approve, actor = defaultActor(), reason, signal } = options;
  const approvalId = text(typeof request === "string" ? request : request?.id, "request.id");
  const decision = flag(approve, "approve") ? Decision.APPROVE : Decision.REJECT;
  await connection.unary(ApprovalService.method.decideApproval, { approvalId, decision, actor, reason }, { signal });
}

// The overview's list of recent changes: entries of the audit log, and cluster events.

import { author, h, jobLink, pluralize } from './dom.js'
import { renderTime } from './units.js'

const SHOWN_MAX = 10
const CHANGE_VERBS = {
  ApplyJobs: 'applied', DeleteJob: 'deleted', RollbackJob: 'rolled back', BackfillJob: 'backfilled', RetryOccurrence: 'retried', SetSwitch: 'stopped', ClearSwitch: 'resumed',
  InterruptRun: 'interrupted a run of', ResolveOccurrence: 'settled', ReleaseLease: 'released the lease', TransferLease: 'transferred the lease', RetireElection: 'retired the election', TransferLeadership: 'transferred leadership to',
  SetTenantShares: 'set the quotas of', TestHooks: 'sent a test message for', CreateToken: 'created the access token', RevokeToken: 'revoked the access token', ResolveRecord: 'settled',
  SetBudget: 'set the budget', RaiseBudget: 'raised the budget', SettleRun: 'settled the cost of', SetLimit: 'set the limit', HoldLimit: 'changed the hold of the limit',
  DecideApproval: 'decided on', CreateApprovalLink: 'created an approval link for', RedeemApprovalLink: 'used a link to decide on',
}
const TIMELINE_CALLS = ['ApplyJobs', 'DeleteJob', 'RollbackJob', 'SetSwitch', 'ClearSwitch']

// Return the changes, newest first. Those with `mark` also appear on the timeline.
export function collectChanges({ changes = [], notes = [] }) {
  const events = notes.map(({ wallMs, text, outage }) => ({ wallMs, mark: outage, text, line: text }))
  return [...changes.map(describeChange), ...events].sort((one, other) => other.wallMs - one.wallMs)
}

function describeChange({ wallMs, actor, identity, call, tenant, objects: named = [], reason, detail, arguments: given }) {
  const objects = [...new Set(named)].filter(Boolean)
  const verb = CHANGE_VERBS[call] ?? call
  const firstNames = objects.slice(0, 3).join(', ') || tenant || 'everything'
  const others = objects.length > 3 ? ` and ${objects.length - 3} more` : ''
  const names = `${firstNames}${others}`
  const isJob = tenant && objects.length === 1 && /Job|Switch|InterruptRun|Occurrence/.test(call)
  const subject = isJob ? jobLink({ tenant, name: objects[0] }) : names
  const withArguments = given ? ` ${given}` : ''
  // The keys of records mean nothing to a reader.
  const what = call === 'ResolveRecord' && objects.length > 1 ? pluralize(objects.length, 'call') : [subject, detail && ` (${detail}${withArguments})`]
  const line = [h('b', null, author(identity, actor)), ` ${verb} `, what, reason && [': ', h('q', null, reason)]]
  return { wallMs, mark: TIMELINE_CALLS.includes(call), text: `${names} ${verb}`, line }
}

export function changeList(changes) {
  if (!changes.length) return h('p', { class: 'soft' }, 'No changes yet.')
  return h('ul', { class: 'log' }, changes.slice(0, SHOWN_MAX).map(each => h('li', null, renderTime(each.wallMs), h('div', null, each.line))))
}

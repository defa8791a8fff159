// Reads the facts that the API has only as text. No other file of the dashboard looks inside a reason, an error or a note.
// The format of stored reasons is defined in core/jobs/reasons.py.
import { pluralize } from './dom.js'

// Occurrences with these reasons are known to be unfinished.
export const isContinuable = row => row.state === 'OCCURRENCE_STATE_UNKNOWN' && /^(effects_settled|at most once: (deferred|stopped)|key_format)/.test(row.reason ?? '')
export const needsNewerClient = row => row.reason === 'key_format'

// Strip the suggested command from a client's error about an effect in doubt, because it may be truncated or outdated.
export const withoutCommand = text => text?.replace(/( is in doubt.*?) If it happened, run `.*/s, '$1').replace(/tenure dedup resolve.*/s, '…')

export function describeNotDone({ state, reason = '' }) {
  const found = state === 'OCCURRENCE_STATE_SUCCEEDED' && !reason.startsWith('resolved by') && /effects_not_done: (\d+)$/.exec(reason)
  return found && `${pluralize(Number(found[1]), 'effect')} not done`
}

// Remove the texts that the sidecar has replaced with its placeholder, because the caller is a viewer.
export function withoutHidden(message) {
  for (const name in message) if (message[name] === '(a value)') delete message[name]
  return message
}

export const isOutage = note => /unreachable|cut off/.test(note)

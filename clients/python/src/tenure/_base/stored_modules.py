"""Private modules that have moved, although stored results, stored errors and pickles refer to their classes.

The codec keeps writing the released name, so that replicas of both releases read each other's values. Unlike the table
in aliases.py, this one is always loaded.
"""

__all__ = ["CURRENT_MODULES", "STORED_MODULES"]

CURRENT_MODULES = {
    "tenure._compat.formats": "tenure._session.records.older_formats",  # the error of an interrupted effect
    "tenure._effects.doubts": "tenure._session.records.doubts",  # EffectInDoubt
    "tenure._effects.serialization": "tenure._base.serialization",  # JsonSerializer
    "tenure._jobs.approvals": "tenure._api.jobs.approvals",  # ApprovalRequest
    "tenure._providers.errors": "tenure._jobs.library_errors.provider_errors",  # the verdict inside a NotNow
    "tenure._providers.names": "tenure._jobs.library_errors.provider_names",  # the provider inside that verdict
}
STORED_MODULES = {current: stored for stored, current in CURRENT_MODULES.items()}

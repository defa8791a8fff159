"""The risks of a retry, for the story and for the CLI's previews. Loading this module does not load protobuf."""

REPEAT = (
    "The handler starts again from the beginning. Stored steps and completed effects are not repeated, but anything "
    "else that it has already done happens twice."
)
AT_MOST_ONCE = f"This job is at_most_once. {REPEAT}"
FALLBACK = (
    "A call whose error the handler caught may be tried again. If a fallback has already done its work, both happen."
)
AFTER_BACKUP = "may have run after the backup that this cluster was restored from."
RESTORED = (
    "In a retry, each effect that the backup has no record of is in doubt, until you answer that the old cluster "
    "stopped before one of them."
)

"""The default waits for a budget and for a shared limit."""


class DefaultWait(float):
    """A ``wait`` that the user has not chosen, and that a run may therefore extend (_jobs/waits.py)."""


BUDGET_WAIT_S: float = DefaultWait(30)
LIMIT_WAIT_S: float = DefaultWait(60)

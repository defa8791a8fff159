"""Python client for Tenure: scheduled jobs, leases with fencing tokens, and effects that happen at most once.

Run a job on a schedule::

    agent = tenure.Agent("reporter", slots=8)  # up to 8 runs at once; with the default of 1, jobs wait for each other

    @tenure.step  # a later attempt reuses the result
    async def write(topic: str) -> str: ...

    @tenure.effect(key="to")  # a later attempt does not send it again
    async def send(to: str, text: str) -> None: ...

    @agent.job("report", owner="team-a", runbook_url="https://wiki.example/report", schedule="0 6 * * *")
    async def report(run: tenure.Run) -> None:
        await send("ann", await write("sales"))

    agent.run()

Or take a lease, so that one replica works at a time::

    async with agent.lease("nightly-report", wait=60) as lease:
        await write_report(fencing_token=lease.token)
"""

import sys
from importlib import import_module
from typing import TYPE_CHECKING

from tenure._base.forwarding import AliasFinder

# Import the function `fingerprint` eagerly. Otherwise, a later import of the module `tenure.fingerprint` would bind
# that name to the module instead of the function.
from tenure.fingerprint import fingerprint as fingerprint
from tenure.version import __version__ as __version__

sys.meta_path.append(AliasFinder())

if TYPE_CHECKING:  # Hide __getattr__ from type checkers, or they would accept any name.
    from tenure import providers as providers  # Programs write `@tenure.providers.patient` after `import tenure`.
    from tenure._exports import *  # noqa: F403
else:

    def __getattr__(name: str) -> object:
        """Load a public name or a submodule at first use, because imports dominate the run time of short commands."""
        if name.startswith("__") and name != "__all__":
            raise AttributeError(f"module 'tenure' has no attribute {name!r}")
        try:
            return import_module(f"tenure.{name}")
        except ModuleNotFoundError as error:
            submodule_lacks_dependency = error.name != f"tenure.{name}"
            if submodule_lacks_dependency:
                raise

        # The name is no submodule, so load all public names at once.
        exports = import_module("tenure._exports")
        for each in ("__all__", *exports.__all__):
            # Use `setdefault`, so that a name that a test has patched is not overwritten.
            globals().setdefault(each, getattr(exports, each))
        if name not in globals():
            raise AttributeError(f"module 'tenure' has no attribute {name!r}")
        return globals()[name]


def __dir__() -> list[str]:
    return sorted({*globals(), *import_module("tenure._exports").__all__})

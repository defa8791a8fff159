"""The entry point of the ``tenure`` command and of ``python -m sidecar``."""

import _signal  # type: ignore[import-not-found]  # Unlike signal, this imports no other modules.
import sys

# The imports below would fail with a traceback.
if sys.platform == "win32":
    sys.exit(
        "tenure: the sidecar and the 'tenure' command do not run on Windows. Use WSL 2: run 'wsl --install', "
        "and install Tenure in its Linux shell"
    )

# Make Ctrl-C exit without a traceback, even during the imports below.
if _signal.getsignal(_signal.SIGINT) is _signal.default_int_handler:
    _signal.signal(_signal.SIGINT, _signal.SIG_DFL)

from sidecar.cli import entry

if __name__ == "__main__":
    entry()

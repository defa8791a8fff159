"""Settings for the whole test suite."""

from __future__ import annotations

import signal

import pytest
from hypothesis import HealthCheck, settings

pytest_plugins = ["tests.support.collector", "tests.support.short_paths", "tests.support.tiers"]

# Outside test files, pytest shows the values of a failed assertion only in registered modules.
pytest.register_assert_rewrite(
    "tests.chaos.handlers.assertions",
    "tests.cli.cluster.scenes",
    "tests.client.testing.backends",
    "tests.upgrade.broken_sockets",
    "tests.upgrade.fleet",
)

# A shell ignores SIGINT in background jobs, `nohup` ignores SIGHUP, and child processes inherit both. Restore the
# defaults, so that the processes that tests start can be interrupted.
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.SIG_DFL)

# Property tests have no deadline, because the machine may be busy. They draw the same examples in every run, unless
# pytest is given `--hypothesis-profile random`.
settings.register_profile("random", deadline=None, derandomize=False, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("seeded", settings.get_profile("random"), derandomize=True)
settings.load_profile("seeded")

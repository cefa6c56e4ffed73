"""Settings for all tests."""

import gc
import os
import signal

import pytest
from hypothesis import settings

# How long an example takes says something about the machine, not about the code.
settings.register_profile("seamark", deadline=None)
settings.load_profile("seamark")

# A shell starts commands in the background with SIGINT ignored, and so would be the programs that the tests interrupt.
signal.signal(signal.SIGINT, signal.default_int_handler)

pytest_plugins = ("postgres_server", "coordinator_stores", "one_rank")

LONG_FORMS = (
    "PROOFS", "KILLS", "DAEMON_KILLS", "HEAD_LOSSES", "LEDGER_KILLS", "POWER_CUTS", "REPLICA_KILLS", "REMOVALS",
    "SIZES", "SOAK", "SOAK_SECONDS",
)  # fmt: skip
"""Variables behind ``SEAMARK_`` that ask for a long form: docs/development.md has the commands."""


# Loading the tests leaves hardly any garbage, and looking for it takes a fifth of the time.
gc.disable()


def pytest_collection_finish() -> None:
    """What is loaded stays: from now on the collector passes over it."""
    gc.freeze()
    gc.enable()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Proofs run by their own command."""
    if not any(os.environ.get(f"SEAMARK_{name}") for name in LONG_FORMS):
        for item in items:
            if item.get_closest_marker("proof"):
                item.add_marker(pytest.mark.skip(reason="a long proof: SEAMARK_PROOFS=1 runs it"))

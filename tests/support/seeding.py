"""A pytest plugin that seeds Hypothesis and the global generators, so that each run of a test draws the same values.

``SEAMARK_SEED`` chooses the seed. Only ``--long`` without that variable draws new values.
"""

from __future__ import annotations

import os
import random
import sys
import zlib
from unittest import mock

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from support import proofs

settings.register_profile(
    "seamark",
    # How long an example takes says something about the machine, not about the code.
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    # Stored examples would let one run change the next. A failure prints the decorator that repeats it.
    database=None,
    print_blob=True,
    # With CI=true, Hypothesis would ignore the seed.
    derandomize=False,
)
settings.load_profile("seamark")


def is_seeded(config: pytest.Config) -> bool:
    return "SEAMARK_SEED" in os.environ or not config.getoption("long")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if not is_seeded(config):
        return
    if config.option.hypothesis_seed is None:
        config.option.hypothesis_seed = str(proofs.SEED)
    # Hypothesis also draws the literals of all loaded modules, so the examples would depend on the tests before.
    without_literals = mock.patch.object(providers, "_get_local_constants", providers.Constants)
    without_literals.start()
    config.add_cleanup(without_literals.stop)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if not is_seeded(item.config):
        return
    seed = zlib.crc32(f"{proofs.SEED} {item.nodeid}".encode())
    random.seed(seed)
    # Importing these would slow down the tests that need neither.
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed(seed)
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.manual_seed(seed)

"""Settings for all tests."""

import fcntl
import gc
import multiprocessing
import os
import signal
import threading
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import is_hypothesis_test

from support import proofs

# A shell starts commands in the background with SIGINT ignored, and so would be the programs that the tests interrupt.
signal.signal(signal.SIGINT, signal.default_int_handler)

# The agents of a test share one machine. Threads of OpenMP would spin while they wait for each other.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# A transition that a table lacks is ignored in a user's job, and fails here.
os.environ["SEAMARK_STRICT_TRANSITIONS"] = "1"

# The workers of pytest-xdist inherit this from readline. With it, seamark status would fold its tables in a pipe.
os.environ.pop("COLUMNS", None)

# From Python 3.14 on, the workers of a DataLoader come from a fork server. Each of them would import these again.
multiprocessing.set_forkserver_preload(["torch", "torchdata.stateful_dataloader", "transformers.trainer"])

pytest_plugins = (
    "support.postgres_server",
    "support.coordinator_stores",
    "support.one_rank",
    "support.file_times",
    "support.parallel_files",
    "support.resumed_runs",
    "support.seeding",
    "support.tiers",
)

# scripts/test-gpu.sh runs these.
collect_ignore = ["gpu"]

LONG_TIMEOUT = 7200
"""Seconds for the long form of a proof that has no timeout of its own."""

# Loading the tests leaves hardly any garbage, and looking for it takes a fifth of the time.
gc.disable()


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "run only the long tests, the proofs at their long sizes, and the property tests with new examples"
    parser.addoption("--long", action="store_true", help=text)


def pytest_configure(config: pytest.Config) -> None:
    proofs.is_long = config.getoption("long")


@pytest.hookimpl(trylast=True)
def pytest_sessionstart(session: pytest.Session) -> None:
    """Keeps the snapshots of a training in this process from reading all collected tests, to which fixtures lead.

    A library's object that has a lock belongs to its process, and is not searched.
    """
    for owner in (session, session.config, session._fixturemanager):
        owner.lock_for_snapshots = threading.Lock()


def pytest_report_header() -> str:
    return f"seed {proofs.SEED} (SEAMARK_SEED), part {proofs.part()} of the long tables (SEAMARK_PART)"


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Frameworks set variables when they are imported. The jobs of other tests must not inherit these."""
    with mock.patch.dict(os.environ):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    """Only one worker of pytest-xdist loads a file at a time, so the first one compiles it for all."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as source:
        with suppress(OSError):  # NFS locks only files that are open for writing
            fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


@pytest.fixture(scope="module", autouse=True)
def _restored_environment():
    """The same for variables that are set while the tests of a file run."""
    with mock.patch.dict(os.environ):
        yield


@pytest.fixture
def tmp_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Short, because sockets are in it: the path of a Unix socket has 107 bytes at most."""
    return tmp_path_factory.mktemp("t")


def pytest_collection_finish() -> None:
    """What is loaded stays: from now on the collector passes over it, and runs less often."""
    gc.freeze()
    gc.set_threshold(20_000)
    gc.enable()


def _is_selected(item: pytest.Item) -> bool:
    """``--long`` selects the long tests, the proofs and the property tests. Other runs have all but the long tests."""
    if item.get_closest_marker("long"):
        return proofs.is_long
    return not proofs.is_long or bool(item.get_closest_marker("proof")) or is_hypothesis_test(item.obj)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    config.hook.pytest_deselected(items=[item for item in items if not _is_selected(item)])
    items[:] = filter(_is_selected, items)
    if not proofs.is_long:
        return
    for item in items:
        if not (item.get_closest_marker("timeout") or config.getoption("timeout")):
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT))

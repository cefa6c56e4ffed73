"""Which classes and processes are a logger's, and how a snapshot flushes loggers."""

from __future__ import annotations

import sys
import threading
import types
from pathlib import Path

import pytest

from seamark._base.logger_packages import is_logger_command
from seamark._state import logger_flush
from seamark._state.logger_flush import LoggerFlush
from seamark._state.variables.kinds import Kind, kind_of


def of_library(module: str, **methods: object) -> object:
    return type("Thing", (), {"__module__": module, **methods})()


@pytest.mark.parametrize(
    ("module", "kind"),
    [
        ("wandb.sdk.wandb_settings", Kind.OF_PROCESS),
        ("mlflow.tracking.fluent", Kind.OF_PROCESS),
        ("tensorboardX.writer", Kind.OF_PROCESS),
        ("comet_ml", Kind.OF_PROCESS),
        ("wandb.sdk.data_types.table", Kind.OPEN),
        ("mlflow.entities.metric", Kind.OPEN),
        ("aimless", Kind.OPEN),
    ],
)
def test_a_snapshot_has_the_data_for_a_logger_but_not_the_logger(module: str, kind: Kind) -> None:
    assert kind_of(of_library(module)) is kind


def test_a_module_of_the_script_may_have_the_name_of_a_logger(monkeypatch: pytest.MonkeyPatch) -> None:
    module = types.ModuleType("aim.targets")
    module.__file__ = "/project/aim/targets.py"
    monkeypatch.setitem(sys.modules, module.__name__, module)
    assert kind_of(of_library(module.__name__)) is Kind.OPEN


@pytest.mark.parametrize(
    ("command", "is_logger"),
    [
        ("/env/site-packages/wandb/bin/wandb-core --pid 7", True),
        ("wandb-service(2-7-s-40001)", True),
        ("/env/bin/python3.11 -u -m wandb service", True),
        ("python -m swanlab.core", True),
        ("python wandb-train.py -m wandb", False),
        ("python -m wandb_tools", False),
        ("python -m", False),
        ("/home/wandb/upload wandb", False),
        ("", False),
    ],
)
def test_a_logger_process_is_known_by_its_program(command: str, is_logger: bool) -> None:
    assert is_logger_command(command.split()) == is_logger


def test_a_flush_writes_the_points_of_tensorboard_and_skips_a_broken_logger(tmp_path: Path) -> None:
    tensorboard = pytest.importorskip("torch.utils.tensorboard")
    broken = of_library("clearml.task", flush=lambda _: 1 / 0)
    with tensorboard.SummaryWriter(tmp_path) as writer:
        writer.add_scalar("the loss", 1.0)
        LoggerFlush([broken, writer])()
        (path,) = tmp_path.iterdir()
        assert b"the loss" in path.read_bytes()


def test_other_objects_are_not_flushed() -> None:
    calls: list[object] = []
    buffer = of_library("replay", flush=lambda thing: calls.append(thing))
    LoggerFlush([buffer])()
    assert not calls


def test_a_logger_that_hangs_delays_one_snapshot_and_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[str] = []
    monkeypatch.setattr(logger_flush, "tell_user", told.append)
    monkeypatch.setenv("SEAMARK_LOGGER_TIMEOUT", "0.01")
    released = threading.Event()
    logger = of_library("comet_ml", flush=lambda _: released.wait())
    flush = LoggerFlush([logger])
    try:
        flush()
        flush()
    finally:
        released.set()
    (text,) = told
    assert "a logger has not written its points within 0.01 s" in text

"""Log handlers and writers do not pile up in a process whose function restarts many times."""

from __future__ import annotations

import logging
import multiprocessing
import signal
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from seamark.inprocess.left_open import LeftOpen


@pytest.fixture
def logger() -> Iterator[logging.Logger]:
    found = logging.getLogger("a training")
    yield found
    for handler in found.handlers:
        handler.close()
    found.handlers.clear()


def handlers_of_an_iteration(path: Path) -> list[logging.Handler]:
    return [logging.FileHandler(path / "log"), logging.StreamHandler(sys.stderr), logging.FileHandler(path / "errors")]


def test_a_log_handler_that_is_added_again_replaces_the_old_one(logger: logging.Logger, tmp_path: Path) -> None:
    before = logging.FileHandler(tmp_path / "log")
    logger.addHandler(before)
    left_open = LeftOpen()
    for _ in range(3):
        added = handlers_of_an_iteration(tmp_path)
        for handler in added:
            logger.addHandler(handler)
        left_open.after_setup()
        assert logger.handlers == [before, *added]
        left_open.after_fault()
        assert logger.handlers == [before, *added]


def test_a_log_handler_that_is_added_only_once_stays(logger: logging.Logger, tmp_path: Path) -> None:
    left_open = LeftOpen()
    logger.addHandler(logging.FileHandler(tmp_path / "log"))
    for _ in range(3):
        left_open.after_setup()
        left_open.after_fault()
    logger.error("still there")
    assert (tmp_path / "log").read_text() == "still there\n"


def test_a_log_handler_on_a_full_disk_ends_no_training(logger: logging.Logger) -> None:
    left_open = LeftOpen()
    logger.addHandler(full := logging.FileHandler("/dev/full"))
    full.stream.write("a line that stays in the buffer")
    left_open.after_fault()
    logger.addHandler(again := logging.FileHandler("/dev/full"))
    left_open.after_setup()
    assert logger.handlers == [again]


def test_a_log_handler_is_open_as_long_as_a_logger_has_it(logger: logging.Logger, tmp_path: Path) -> None:
    left_open = LeftOpen()
    other = logging.getLogger("another logger of a training")
    shared = logging.FileHandler(tmp_path / "log")
    logger.addHandler(shared)
    other.addHandler(shared)
    left_open.after_fault()
    logger.addHandler(logging.FileHandler(tmp_path / "log"))
    left_open.after_setup()
    assert shared.stream is not None
    assert other.handlers == [shared]
    other.addHandler(logging.FileHandler(tmp_path / "log"))
    left_open.after_setup()
    assert shared.stream is None
    other.handlers.pop().close()


def test_a_tensorboard_writer_is_closed_and_can_be_used_again(tmp_path: Path) -> None:
    pytest.importorskip("tensorboard")
    from torch.utils.tensorboard import SummaryWriter

    threads = set(threading.enumerate())
    left_open = LeftOpen()
    writer = SummaryWriter(str(tmp_path))
    writer.add_scalar("loss", 1.0, 1)
    assert set(threading.enumerate()) - threads
    left_open.after_fault()
    assert not set(threading.enumerate()) - threads
    writer.add_scalar("loss", 0.5, 2)
    writer.close()
    assert len(list(tmp_path.iterdir())) == 2


def test_a_process_that_the_function_has_left_is_named_once(caplog: pytest.LogCaptureFixture) -> None:
    left_open = LeftOpen()
    child = multiprocessing.get_context("fork").Process(target=signal.pause, name="helper")
    child.start()
    try:
        left_open.name_processes()
        left_open.name_processes()
    finally:
        child.kill()
        child.join()
    assert caplog.messages == [f"the function has left process {child.pid} (helper) running"]


def test_handlers_that_write_to_an_unknown_place_stay(logger: logging.Logger) -> None:
    left_open = LeftOpen()
    for _ in range(2):
        logger.addHandler(logging.NullHandler())
        left_open.after_fault()
    assert len(logger.handlers) == 2

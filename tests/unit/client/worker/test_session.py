"""A worker's connection to its agent: no call waits for ever after the monitor thread has failed."""

from __future__ import annotations

import logging
import os
import re
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import zmq

from seamark import RestartAbort
from seamark._base.environment import WorkerEnvironment
from seamark._protocol.codec import decode, encode
from seamark._protocol.messages import RANKS, AbortJob, Acknowledged, Cause, Failure, FailureEvent
from seamark._protocol.sockets import bind, make_socket
from seamark._worker.connection.notices import abort_job
from seamark._worker.connection.session import EVERY_ITERATION, Session
from seamark._worker.errors.error_report import TEXT_LIMIT, describe
from seamark._worker.stops.interrupt import REPEAT_INTERVAL, Interrupter
from seamark.inprocess import Compose
from seamark.inprocess.exceptions import AgentConnectionError, RestartError, RestartInterrupt
from support.descriptors import descriptors
from support.standalone import wait_for

TURN = 0.02


@pytest.fixture
def agent() -> Iterator[zmq.Socket[bytes]]:
    """The agent's end; it answers nothing."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    with tempfile.TemporaryDirectory(prefix="seamark-") as directory:
        socket = make_socket(context, zmq.ROUTER)
        bind(socket, f"ipc://{Path(directory) / 'agent'}")
        yield socket
        context.destroy(linger=0)


def worker(agent: zmq.Socket[bytes]) -> WorkerEnvironment:
    address = agent.getsockopt(zmq.LAST_ENDPOINT).rstrip(b"\0").decode()
    return WorkerEnvironment(address, "job", "job/0", "incarnation", 1, "node", 0, 1)


def error_of(call: Callable[[], object]) -> RestartError:
    """What it raises; it fails the test to wait for ever."""
    raised: list[RestartError] = []

    def run() -> None:
        try:
            call()
        except RestartError as error:
            raised.append(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    wait_for("its end", lambda: not thread.is_alive(), 30.0)
    return raised[0]


def errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


def test_a_call_raises_if_no_file_descriptor_is_left_for_the_socket(
    agent: zmq.Socket[bytes], caplog: pytest.LogCaptureFixture
) -> None:
    with descriptors(1):
        session = Session(worker(agent), lambda iteration: True, lambda: None, TURN)
        error = error_of(lambda: session.join({}, after_fault=False))
    assert isinstance(error, AgentConnectionError)
    assert "the thread that talks to this node's agent has failed" in str(error)
    assert str(error).endswith("Too many open files")
    assert error_of(lambda: session.complete(0)) is error
    session.close()
    assert errors(caplog) == [str(error)]


def test_a_waiting_call_raises_when_the_monitor_thread_fails(agent: zmq.Socket[bytes]) -> None:
    def fail() -> None:
        raise LookupError("no such thing")

    turn: list[Callable[[], None]] = [lambda: None]
    session = Session(worker(agent), lambda iteration: True, lambda: turn[0](), TURN)
    waiting = threading.Timer(5 * TURN, lambda: turn.__setitem__(0, fail))
    waiting.start()
    error = error_of(lambda: session.join({}, after_fault=False))
    assert str(error).endswith("LookupError: no such thing")
    waiting.join()
    session.close()


def test_a_function_is_interrupted_once_the_monitor_thread_has_failed(agent: zmq.Socket[bytes]) -> None:
    interrupter = Interrupter()
    entered = threading.Event()

    def turn() -> None:
        if entered.is_set():
            raise OSError("no thread can be looked at")

    def free(iteration: int) -> bool:
        interrupter.abort(iteration)
        return interrupter.interrupt(REPEAT_INTERVAL)

    def work() -> None:
        entered.set()
        time.sleep(30.0)

    session = Session(worker(agent), free, turn, TURN)
    try:
        with pytest.raises(RestartInterrupt):
            interrupter.run(0, work)
        with pytest.raises(AgentConnectionError, match="no thread can be looked at"):
            session.check()
    finally:
        session.close()
        interrupter.close()


def test_an_attempt_to_interrupt_the_function_is_repeated_if_it_raises(agent: zmq.Socket[bytes]) -> None:
    freed: list[int] = []

    def free(iteration: int) -> bool:
        freed.append(iteration)
        if len(freed) < 3:
            raise OSError("not now")
        return True

    session = Session(worker(agent), free, lambda: None, TURN)
    route, *_ = agent.recv_multipart()
    failure = Failure("faulted", "job/1", "other", 1, "node", 4, Cause("exception"), 0.0, 0.0, 0.0, "worker")
    agent.send_multipart([route, *encode(FailureEvent("job", RANKS, 1, 1, failure))])
    wait_for("it to be freed", lambda: len(freed) == 3)
    with pytest.raises(AgentConnectionError, match="OSError: not now"):
        session.check()
    session.close()
    assert freed == [4, EVERY_ITERATION, EVERY_ITERATION]


def test_a_job_is_aborted_however_long_the_reason_is(agent: zmq.Socket[bytes]) -> None:
    session = Session(worker(agent), lambda iteration: True, lambda: None, TURN)
    session.abort_job(RestartAbort(20_000 * "x"))
    while not isinstance(message := decode(agent.recv_multipart()[1:]), AbortJob):
        pass
    session.close()
    assert len(message.reason) == TEXT_LIMIT
    assert message.reason.endswith("characters left out ...]")


def test_a_message_after_close_is_not_written_to_a_reused_file_descriptor(agent: zmq.Socket[bytes]) -> None:
    session = Session(worker(agent), lambda iteration: True, lambda: None, TURN)
    session.close()
    # One of these has the number that the session's own had.
    others = [os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK) for _ in range(50)]
    session.share(1, "{}")
    for other in others:
        with pytest.raises(BlockingIOError):
            os.eventfd_read(other)
        os.close(other)


def test_a_traceback_begins_with_the_script() -> None:
    def fail(_: object) -> None:
        raise IndexError

    def train(state: object) -> None:
        Compose(fail)(state)

    with pytest.raises(IndexError) as found:
        Compose(train)(None)
    found.value.__traceback__ = found.value.__traceback__.tb_next  # this test's own frame
    functions = re.findall(r"line \d+, in (\w+)", describe(found.value).text)
    assert functions == ["train", "__call__", "fail"], "only the frames of Seamark above the script are left out"


def test_without_a_wrapper_the_agent_gets_the_reason_of_an_abort(agent: zmq.Socket[bytes], monkeypatch, caplog) -> None:
    who = worker(agent)
    monkeypatch.setattr(WorkerEnvironment, "read", lambda: who)
    monkeypatch.setattr("seamark._worker.connection.notices.ANSWER_TIMEOUT_MS", 30_000)
    (aborting := threading.Thread(target=abort_job, args=(RestartAbort("diverged"),))).start()
    message = agent.recv_multipart()
    agent.send_multipart([message[0], *encode(Acknowledged(0))])
    aborting.join()
    assert (decode(message[1:]).reason, caplog.text) == ("diverged", "")

"""A real page over HTTP: its text, its limits, and what happens when something fails."""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from prometheus_client.parser import text_string_to_metric_families

from seamarkd.metrics import exposition
from seamarkd.metrics import page as page_module
from seamarkd.metrics.page import MetricsPage
from seamarkd.metrics.reading import Finish, Histogram, Reading
from support.suite import free_ports

NAME = 'a"b\\c\nd{}'


@contextmanager
def event_loop() -> Iterator[asyncio.AbstractEventLoop]:
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield loop
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


@contextmanager
def served(role: str = "coordinator", *, port: int = 0, host: str = "127.0.0.1") -> Iterator[tuple[MetricsPage, str]]:
    port = port or free_ports(1)[0]
    with event_loop() as loop:

        async def make() -> MetricsPage:
            return MetricsPage(role, host, port)

        made = asyncio.run_coroutine_threadsafe(make(), loop).result()
        try:
            yield made, f"http://{f'[{host}]' if ':' in host else host}:{port}/metrics"
        finally:
            made.close()
            made._thread.join(10.0)
            assert not made._thread.is_alive()


def get(url: str, **headers: str) -> str:
    """The page; waits until somebody listens."""
    for _ in range(2_000):
        try:
            with urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=10.0) as answer:
                return str(answer.read().decode())
        except urllib.error.HTTPError:
            raise
        except urllib.error.URLError:
            threading.Event().wait(0.005)
    raise AssertionError(f"nobody listens at {url}")


def refused(url: str) -> int:
    """The code of the error."""
    with pytest.raises(urllib.error.HTTPError) as raised:
        get(url)
    raised.value.close()
    return raised.value.code


def samples(text: str) -> dict[tuple[str, ...], float]:
    """By the name and the values of the labels."""
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def test_a_standby_says_that_it_is_one() -> None:
    with served() as (_, url):
        found = samples(get(url))
    assert found[("seamark_leader",)] == 0.0
    assert {name for name, *_ in found if not name.startswith("process_")} == {
        "seamark_build_info",
        "seamark_leader",
        "seamark_loop_delay_seconds",
    }


def test_the_values_come_from_the_event_loop_and_names_are_escaped() -> None:
    histogram = Histogram((0.1, 1.0))
    for value in (0.05, 0.1, 0.5, 7.0):
        histogram.add(value)
    threads = []

    def measure() -> Finish:
        threads.append(threading.current_thread())
        reading: Reading = {
            "seamark_job_step": {NAME: 3},
            "seamark_node_problem_timestamp_seconds": {("n", "lost"): 5.0},
            "seamark_recovery_seconds": histogram.read(),
            "seamark_faults_total": {"exit": 2},
        }
        return lambda: reading

    with served() as (page, url):
        page.measure = measure
        text = get(url)
        only = get(f"{url}?name%5B%5D=seamark_job_step")
    found = samples(text)
    assert threads[0].name != "seamark-metrics"
    assert found[("seamark_leader",)] == 1.0
    assert found[("seamark_job_step", NAME)] == 3.0
    assert found[("seamark_node_problem_timestamp_seconds", "n", "lost")] == 5.0
    assert found[("seamark_faults_total", "exit")] == 2.0
    assert [found[("seamark_recovery_seconds_bucket", limit)] for limit in ("0.1", "1.0", "+Inf")] == [2, 3, 4]
    assert (found[("seamark_recovery_seconds_count",)], found[("seamark_recovery_seconds_sum",)]) == (4, 7.65)
    assert samples(only) == {("seamark_job_step", NAME): 3.0}


def test_an_error_ends_only_the_request(capsys: pytest.CaptureFixture[str]) -> None:
    def measure() -> Finish:
        raise ZeroDivisionError("a mistake")

    with served() as (page, url):
        get(url)
        page.measure = measure
        assert refused(url) == 500
        page.measure = None
        assert "seamark_leader 0" in get(url)
    assert "ZeroDivisionError: a mistake" in capsys.readouterr().err


def test_a_blocked_event_loop_gives_an_error_instead_of_metrics(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    go_on = threading.Event()
    with served() as (page, url):
        get(url)
        page._loop.call_soon_threadsafe(go_on.wait, 30.0)
        monkeypatch.setattr(page_module, "LOOP_PATIENCE", 0.01)
        code = refused(url)
        go_on.set()
    assert code == 500
    assert "the coordinator is busy" in capsys.readouterr().err


def test_a_port_in_use_is_reported_once_and_tried_again(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(page_module, "RETRY", 0.01)
    reported = threading.Event()

    class Waiting(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if "can't serve metrics" in record.getMessage():
                reported.set()

    handler = Waiting()
    page_module.log.addHandler(handler)
    try:
        with socket.socket() as other:
            other.bind(("127.0.0.1", 0))
            other.listen()
            port = int(other.getsockname()[1])
            with served("agent", port=port) as (_, url):
                assert reported.wait(30.0)
                other.close()
                assert "seamark_build_info" in get(url)
    finally:
        page_module.log.removeHandler(handler)
    assert caplog.text.count(f"agent.metrics: 127.0.0.1:{port}: can't serve metrics") == 1


def test_a_silent_client_is_cut_off_quietly(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(exposition, "SILENCE", 0.5)
    (port,) = free_ports(1)
    with served(port=port) as (_, url):
        get(url)
        with socket.create_connection(("127.0.0.1", port), timeout=30.0) as silent:
            assert "seamark_build_info" in get(url)
            assert silent.recv(1) == b""
    assert capsys.readouterr().err == ""


def test_the_server_listens_only_at_its_address_and_until_it_is_closed() -> None:
    (port,) = free_ports(1)
    with served(port=port) as (_, url):
        get(url)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.2", port))
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port))


def test_metrics_are_served_over_ipv6() -> None:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        pytest.skip("this host has no IPv6")
    with served(host="::1") as (_, url):
        assert "seamark_build_info" in get(url)

"""The addresses of the metrics in the settings."""

from __future__ import annotations

import pytest

from seamark._protocol import setting_sources
from seamarkd.config.loading import load
from seamarkd.config.metrics_address import metrics_endpoint_of
from seamarkd.config.settings import SettingsError


@pytest.fixture(autouse=True)
def _no_system_file(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> None:
    monkeypatch.setattr(setting_sources, "SYSTEM_FILE", tmp_path_factory.mktemp("none") / "none.toml")


@pytest.mark.parametrize(
    ("written", "found"),
    [
        ('""', None),
        ("29713", ("127.0.0.1", 29713)),
        ('"29713"', ("127.0.0.1", 29713)),
        ('" localhost:9 "', ("127.0.0.1", 9)),
        ('"*:9"', ("0.0.0.0", 9)),
        ('"GPU-01:9"', ("gpu-01", 9)),
        ('"[::1]:9"', ("::1", 9)),
    ],
)
def test_each_form_of_a_metrics_address_gives_its_host_and_port(
    written: str, found: tuple[str, int] | None, tmp_path_factory: pytest.TempPathFactory
) -> None:
    path = tmp_path_factory.mktemp("s") / "seamark.toml"
    path.write_text(f"[lighthouse]\nmetrics = {written}\n")
    assert metrics_endpoint_of(load(path, {}, {}), "lighthouse") == found


def test_each_agent_of_a_host_has_its_own_port() -> None:
    settings = load(None, {"SEAMARK_AGENT_METRICS": "0.0.0.0:29715"}, {})
    assert [metrics_endpoint_of(settings, "agent", number) for number in (0, 1)] == [
        ("0.0.0.0", 29715),
        ("0.0.0.0", 29716),
    ]


@pytest.mark.parametrize(
    ("address", "problem"),
    [
        ("tcp://127.0.0.1:9", "write the host and the port alone, as in 127.0.0.1:29714"),
        ("http://127.0.0.1:9/metrics", "write the host and the port alone"),
        ("gpu-01", "the port must be a number from 1 to 65535, as in 127.0.0.1:29714"),
        ("gpu-01:", "the port must be a number"),
        ("gpu-01:0", "the port must be a number"),
        ("::1:9", "write an IPv6 address in brackets, as in [::1]:29714"),
        (":9", "the host is missing"),
        ("gpu 01:9", "gpu 01 is not a host name"),
        ("true", "the port must be a number"),
    ],
)
def test_an_invalid_metrics_address_is_refused_with_the_reason(address: str, problem: str) -> None:
    with pytest.raises(SettingsError) as raised:
        load(None, {"SEAMARK_COORDINATOR_METRICS": address}, {})
    (said,) = raised.value.problems
    assert said.startswith(f"SEAMARK_COORDINATOR_METRICS: coordinator.metrics: {address}: ")
    assert problem in said


def test_a_metrics_address_that_collides_with_a_daemon_is_refused() -> None:
    with pytest.raises(SettingsError, match="coordinator.metrics: is the same address as lighthouse.address"):
        load(None, {}, {"lighthouse.address": "tcp://127.0.0.1:5", "coordinator.metrics": "0.0.0.0:5"})

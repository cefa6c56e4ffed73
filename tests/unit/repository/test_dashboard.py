"""Alert rules and dashboard use only metrics and labels that the daemons have."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from seamarkd.metrics.catalogue import BY_ROLE
from support.checkout import ROOT

RULES = ROOT / "conf/prometheus/seamark-alerts.yml"
DASHBOARD = ROOT / "conf/grafana/seamark.json"
METRICS = {metric.name: metric for metrics in BY_ROLE.values() for metric in metrics}
SERIES = {
    name: {f"{name}_{part}" for part in ("bucket", "sum", "count")} if metric.kind == "histogram" else {name}
    for name, metric in METRICS.items()
}
"""By metric: the names of its series."""


def queries() -> list[str]:
    """All queries of the dashboard."""
    panels: list[dict[str, Any]] = json.loads(DASHBOARD.read_text())["panels"]
    return [target["expr"] for panel in panels for target in panel["targets"]]


def test_names_follow_the_conventions() -> None:
    for metric in METRICS.values():
        assert re.fullmatch("seamark_[a-z_]+", metric.name)
        assert metric.name.endswith("_total") == (metric.kind == "counter"), metric.name
        assert metric.help.endswith("."), metric.name
        assert not {"job", "instance", "le"} & set(metric.labels), f"{metric.name}: Prometheus has these labels itself"


@pytest.mark.parametrize("text", [RULES.read_text(), "\n".join(queries())], ids=["rules", "dashboard"])
def test_only_metrics_that_exist_are_used(text: str) -> None:
    assert set(re.findall(r"\bseamark_[a-z_]+", text)) - set().union(*SERIES.values()) == set()


def test_the_dashboard_shows_every_metric_that_an_operator_needs() -> None:
    shown = set(re.findall(r"\bseamark_[a-z_]+", "\n".join([*queries(), RULES.read_text()])))
    unused = {name for name, series in SERIES.items() if not shown & series}
    assert unused == {"seamark_build_info", "seamark_heartbeat_nodes", "seamark_waiting_jobs"} | {
        f"seamark_agent_{name}" for name in ("slots", "workers", "draining", "unhealthy")
    }


def test_every_rule_has_a_runbook_and_a_test() -> None:
    text, tested = RULES.read_text(), (ROOT / "tests/conformance/alert_rules.yml").read_text()
    alerts = re.findall(r"- alert: (\w+)", text)
    assert text.count("runbook:") == text.count("summary:") == text.count("severity:") == len(alerts) > 0
    assert [alert for alert in alerts if alert not in tested] == []

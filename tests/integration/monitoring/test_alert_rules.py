"""Prometheus' own tool accepts the alert rules, and they fire when they should."""

from __future__ import annotations

import subprocess

from support.checkout import ROOT
from support.prometheus_server import program

RULES = ROOT / "conf/prometheus/seamark-alerts.yml"


def test_the_alerts_fire_when_they_should() -> None:
    for arguments in (["check", "rules", str(RULES)], ["test", "rules", "tests/conformance/alert_rules.yml"]):
        done = subprocess.run([program("promtool"), *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr

"""A real Prometheus for tests: its own directory and port, and nothing of it is left at the end."""

from __future__ import annotations

import json
import shutil
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from support.requirements import require
from support.suite import free_ports

MISSING = "Prometheus is not installed: put `prometheus` and `promtool` on PATH (Debian's package prometheus has both)"


def program(name: str) -> str:
    """The path of ``prometheus`` or ``promtool``."""
    found = shutil.which(name)
    require(found, MISSING)
    return found


class Prometheus:
    """A server that runs."""

    def __init__(self, port: int, log: Path) -> None:
        self._url = f"http://127.0.0.1:{port}/api/v1"
        self.log = log

    def ask(self, path: str, **values: str) -> Any:
        """The data of an answer; None while the server starts."""
        try:
            with urllib.request.urlopen(f"{self._url}/{path}?{urllib.parse.urlencode(values)}", timeout=10.0) as answer:
                return json.load(answer)["data"]
        except urllib.error.HTTPError as error:
            if error.code == 503:
                return None
            raise AssertionError(f"{path} {values}: {error.read().decode()}") from None
        except urllib.error.URLError:
            return None

    def alerts(self) -> dict[str, dict[str, str]]:
        """The labels of the alerts that fire, by name."""
        data = self.ask("alerts") or {"alerts": []}
        return {alert["labels"]["alertname"]: alert["labels"] for alert in data["alerts"] if alert["state"] == "firing"}


@contextmanager
def prometheus(home: Path, configuration: Path) -> Iterator[Prometheus]:
    """Runs Prometheus with this configuration."""
    home.mkdir()
    (port,) = free_ports(1)
    log = home / "log"
    arguments = {
        "config.file": configuration,
        "storage.tsdb.path": home / "data",
        "web.listen-address": f"127.0.0.1:{port}",
    }
    command = [program("prometheus"), *(f"--{name}={value}" for name, value in arguments.items())]
    with log.open("wb") as output:
        process = subprocess.Popen(command, cwd=home, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        yield Prometheus(port, log)
    finally:
        process.terminate()
        try:
            process.wait(20.0)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()

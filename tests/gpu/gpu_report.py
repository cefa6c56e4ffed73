"""The report at the end of ``scripts/test-gpu.sh``: ``gpu_report.py RESULTS...``

Each argument is a file from pytest's ``--junit-xml``, named after its backend.
"""

from __future__ import annotations

import os
import platform
import signal
import statistics
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from importlib.metadata import version
from pathlib import Path
from xml.etree import ElementTree

import torch

from seamark._protocol.messages import Cause
from seamarkd.common.timeline import segments, total
from seamarkd.coordinator.storage.reader import open_read_only
from seamarkd.revision import revision

SIMULATED = "SIMULATED_GPUS" in os.environ
RESTART = "restart after "
"""The beginning of the name of a test's property whose value is the seconds of a restart."""


def restarts(state_directories: Iterable[Path]) -> Iterator[tuple[str, float]]:
    """The properties for the restarts of the ended jobs in these directories, with the times of ``seamark why``."""
    for directory in set(state_directories):
        for database in directory.glob("seamark/*/*/manifest.db"):
            with open_read_only(database) as books:
                for incident in books.incidents(database.parent.name):
                    if incident.next_iteration >= 0:
                        yield RESTART + _fault(incident.failures[0].cause), total(segments(incident))


def _fault(cause: Cause) -> str:
    return signal.Signals(cause.status).name if cause.kind == "signal" and cause.status > 0 else cause.kind


def versions() -> Iterator[str]:
    yield f"Seamark  {version('seamark')}, commit {revision() or 'unknown'}"
    yield f"Python   {platform.python_version()} on Linux {platform.release()}, {os.cpu_count()} processors"
    nccl = ".".join(map(str, torch.cuda.nccl.version()))
    yield f"torch    {torch.__version__}, CUDA {torch.version.cuda}, NCCL {nccl}"
    if SIMULATED:
        yield f"GPUs     {torch.cuda.device_count()} simulated; the driver and NCCL are simulated too"
    else:
        models = Counter(map(torch.cuda.get_device_name, range(torch.cuda.device_count())))
        yield f"GPUs     {', '.join(f'{count} x {name}' for name, count in models.items())}, driver {_driver()}"


def _driver() -> str:
    try:
        query = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
        return subprocess.check_output(query, text=True, timeout=30.0).partition("\n")[0]
    except (OSError, subprocess.SubprocessError):
        return "unknown"


def results(path: Path) -> Iterator[str]:
    """The lines about one backend."""
    if not path.exists():
        yield f"{path.stem}: pytest ended without results"
        return
    root = ElementTree.parse(path).getroot()
    tests: dict[str, list[str]] = {"passed": [], "failed": [], "skipped": []}
    for test in root.iter("testcase"):
        parts = {part.tag for part in test}
        outcome = "failed" if parts & {"failure", "error"} else "skipped" if "skipped" in parts else "passed"
        tests[outcome].append(test.get("name", "an interrupted test"))
    counts = ", ".join(f"{len(names)} {outcome}" for outcome, names in tests.items())
    yield f"{path.stem}: {counts}, in {sum(float(suite.get('time', 0)) for suite in root):.0f} s"
    yield from (f"  failed: {name}" for name in tests["failed"])

    seconds: dict[str, list[float]] = defaultdict(list)
    for one in root.iter("property"):
        if one.attrib["name"].startswith(RESTART):
            seconds[one.attrib["name"].removeprefix(RESTART)].append(float(one.attrib["value"]))
    if seconds:
        yield f"  {'fault':<12}{'restarts':>9}{'median':>10}{'maximum':>10}"
    for fault, times in sorted(seconds.items()):
        yield f"  {fault:<12}{len(times):>9}{statistics.median(times):>8.2f} s{max(times):>8.2f} s"


def main() -> None:
    print("\n== Report, to paste into an issue\n```")
    print(*versions(), sep="\n")
    for path in sys.argv[1:]:
        print("", *results(Path(path)), sep="\n")
    print("\nA restart lasts from the fault, or from the detection of a hang, to the next step of the last rank.\n```")


if __name__ == "__main__":
    main()

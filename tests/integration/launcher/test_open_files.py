"""Seamark's own processes raise their soft limit of descriptors, and ranks keep that of the user's shell."""

from __future__ import annotations

import json
import resource
from pathlib import Path

import psutil
import pytest

from support.standalone import standalone, wait_for

pytestmark = pytest.mark.integration

SOFT = 200
HARD = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
SHELL = ("bash", "-c", f'ulimit -Sn {SOFT} && exec "$@"', "bash")
SCRIPT = """
import json, os, pathlib, resource, sys, time
seen = {"pid": os.getpid(), "limit": resource.getrlimit(resource.RLIMIT_NOFILE), "names": list(os.environ)}
path = pathlib.Path(sys.argv[1], os.environ["TORCHELASTIC_RESTART_COUNT"])
path.with_suffix(".new").write_text(json.dumps(seen))
path.with_suffix(".new").rename(path)
time.sleep(60)
"""
THREAD = "import threading, time\nthreading.Thread(target=time.sleep, args=(60,), daemon=True).start()\n"


def soft_limit(process: psutil.Process) -> int:
    return resource.prlimit(process.pid, resource.RLIMIT_NOFILE)[0]


@pytest.mark.parametrize("preload", ["none", "starts_a_thread"], ids=["fork", "exec"])
def test_only_ranks_keep_the_soft_limit_of_the_shell(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, preload: str
) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    (tmp_path / "starts_a_thread.py").write_text(THREAD)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    options = ("--nproc-per-node", "1", "--max-restarts", "1", "--preload", preload)
    with standalone(tmp_path / "home", *options, script=script, arguments=(str(tmp_path),), prefix=SHELL) as run:
        for report in (tmp_path / "0", tmp_path / "1"):
            wait_for("the rank's report", lambda report=report: report.exists() or None)
            seen = json.loads(report.read_text())
            assert seen["limit"] == [SOFT, HARD]
            assert [name for name in seen["names"] if "OPEN_FILES" in name] == []
            keeper = run.keeper()
            (store,) = [child for child in keeper.children() if "TCPStore" in " ".join(child.cmdline())]
            assert [soft_limit(own) for own in (psutil.Process(run.process.pid), keeper, store)] == [HARD] * 3
            psutil.Process(seen["pid"]).kill()
        run.finish()

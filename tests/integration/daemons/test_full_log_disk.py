"""A disk that is full of logs: ended jobs give up theirs, a user's files stay, and a job that fails of it says so."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from seamarkd.agent.host.full_disk import is_written
from seamarkd.common.worker_exits import LOG_DISK_FULL
from support.removal import remove_in_use
from support.standalone import wait_for
from support.suite import small_disk, suite

pytestmark = pytest.mark.suite

SIZE = "16m"
PRINTING = """
import sys
for _ in range(int(sys.argv[1])):
    print("x" * 1023)
    if len(sys.argv) > 2:
        sys.stdout.flush()
"""
USERS = "rank_7.log"


def test_ended_jobs_make_room_and_a_failure_names_the_disk(tmp_path: Path) -> None:
    script = tmp_path / "printing.py"
    script.write_text(PRINTING)
    place = tmp_path / "logs"
    with small_disk(place, SIZE) as (holder, prefix), suite(tmp_path / "s", agents=1, prefix=prefix) as cluster:
        disk = Path(f"/proc/{holder}/root{place}")
        (disk / "first").mkdir()
        (disk / "first" / USERS).write_text("a user's own")

        def run(name: str, kibibytes: int, code: int) -> str:
            options = ("--preload", "none", "--max-restarts", "0", "--log-dir", str(place / name), "--name", name)
            return cluster.command("run", *options, str(script), str(kibibytes), "flush", code=code)

        def logs(name: str) -> set[str]:
            return {path.name for path in (disk / name).glob("*.log")}

        run("first", 4_000, 0)
        run("second", 4_000, 0)
        assert "rank_0.log" in logs("first") & logs("second")
        # The logs of a job whose keeper still writes are left for the next time, and those of the next job go first.
        wait_for("both jobs to close their logs", lambda: not any(map(is_written, disk.glob("*/*.log"))))
        free = os.statvfs(disk)
        (disk / "data").write_bytes(bytes(free.f_bavail * free.f_frsize - (256 << 10)))
        waiting = tmp_path / "waiting.py"
        waiting.write_text("import pathlib, sys, time\nwhile not pathlib.Path(sys.argv[1]).exists(): time.sleep(0.05)")
        options = ("--preload", "none", "--log-dir", str(place / "third"))
        third = cluster.run(tmp_path / "third", *options, name="third", script=waiting, arguments=(str(disk / "end"),))
        try:
            wait_for("the oldest job's logs to go", lambda: logs("first") == {USERS})
            assert "rank_0.log" in logs("second"), "there is room enough"
            (disk / "end").touch()
            assert third.finish() == 0, third.text()
        finally:
            third.close()

        # Nothing is left that could make room.
        remove_in_use(disk / "second")
        said = " ".join(run("fourth", 40_000, 1).split())
        assert f"{LOG_DISK_FULL} ({place}/fourth)" in said
        assert (disk / "first" / USERS).read_text() == "a user's own"
        (job,) = (one for one in cluster.status()["coordinator"]["jobs"] if one["job"] == "fourth")
        assert LOG_DISK_FULL in job["result"]

"""A suite that the members of a group share: each user's jobs run as that user, and are nobody else's to command."""

from __future__ import annotations

import grp
import json
import os
import shlex
import sys
from collections.abc import Iterator
from functools import partial

import pytest

from support.standalone import wait_for
from support.users import Host, host

pytestmark = [
    pytest.mark.suite,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to be several users"),
]

ALICE, BOB, CAROL = 61_001, 61_002, 61_003
GROUP = grp.getgrgid(100)
SHARED = {"SEAMARK_SECURITY_GROUP": GROUP.gr_name}
RUN = ("run", "--preload", "none", "--restart-policy", "any-failed")


class Member:
    """A user of the shared suite."""

    def __init__(self, machine: Host, uid: int, group: int | None = GROUP.gr_gid) -> None:
        self._machine = machine
        self._uid = uid
        self._group = group

    def seamark(self, *arguments: str) -> tuple[int, str, str]:
        done = self._machine.seamark(self._uid, *arguments, group=self._group, **SHARED)
        return done.returncode, done.stdout, done.stderr

    def begin(self, *arguments: str) -> None:
        """Leaves the command running: it ends with its job."""
        command = shlex.join([sys.executable, "-m", "seamarkd.cli", *arguments])
        shell = f"{command} > /dev/null 2>&1 &"
        self._machine.as_user(self._uid, "bash", "-c", shell, group=self._group, **SHARED)

    def first_line(self, job: str) -> str:
        """The first line in the job's logs; empty until there is one."""
        return self.seamark("logs", job)[1].partition("\n")[0]

    def jobs(self) -> dict[str, str]:
        """The state of each job that this user sees."""
        return {
            job["job"]: job["state"] for job in json.loads(self.seamark("status", "--json")[1])["coordinator"]["jobs"]
        }


@pytest.fixture(scope="module")
def machine() -> Iterator[Host]:
    with host() as made:
        script = made.root / "tmp/who.py"
        script.write_text(
            "import os, sys, time; print('ran as', os.getuid(), flush=True); time.sleep(float(sys.argv[1]))"
        )
        script.chmod(0o644)
        yield made


def test_each_job_runs_as_the_user_who_submitted_it(machine: Host) -> None:
    root, alice, bob, carol = (
        Member(machine, 0),
        Member(machine, ALICE),
        Member(machine, BOB),
        Member(machine, CAROL, None),
    )
    try:
        code, said, problems = root.seamark("up")
        assert (code, problems) == (0, ""), said
        code, _, problems = carol.seamark("up")
        assert (code, f"only members of group {GROUP.gr_name} may connect" in problems) == (78, True), problems
        code, _, problems = alice.seamark(*RUN, "--name", "early", "/tmp/who.py", "0")
        assert (code, "start it with seamark up" in problems) == (78, True), problems
        for user, uid in ((alice, ALICE), (bob, BOB), (root, 0)):
            if uid:
                code, said, problems = user.seamark("up")
                assert (code, problems) == (0, ""), said
            logs = f"/tmp/home-{uid}/logs"
            code, said, problems = user.seamark(*RUN, "--name", f"of-{uid}", "--log-dir", logs, "/tmp/who.py", "0")
            assert code == 0, problems
            assert (machine.root / f"{logs[1:]}/rank_0.log").read_text() == f"ran as {uid}\n"

        listens = "import seamark; seamark.FailureListener().close()"
        found = machine.as_user(ALICE, sys.executable, "-c", listens, group=GROUP.gr_gid)
        assert found.returncode == 0, found

        alice.begin(*RUN, "--name", "long", "/tmp/who.py", "600")
        wait_for("her job runs", lambda: bob.jobs().get("long") == "RUNNING")
        code, _, problems = bob.seamark("cancel", "long")
        assert (code, "job long is another user's" in problems) == (64, True), problems
        code, said, problems = bob.seamark("logs", "long")
        assert (code, said, "job long is another user's" in problems) == (64, "", True), problems
        wait_for("root to read her log", lambda: root.seamark("logs", "long")[1] == f"[rank 0] ran as {ALICE}\n")
        code, _, problems = bob.seamark(*RUN, "--name", "long", "/tmp/who.py", "0")
        assert (code, "another user has a job named long" in problems) == (78, True), problems
        known = json.loads(bob.seamark("status", "--json")[1])["coordinator"]
        assert known["users"] == {f"of-{ALICE}": f"user-{ALICE}", f"of-{BOB}": f"user-{BOB}", "long": f"user-{ALICE}"}
        assert bob.jobs()["long"] == "RUNNING"

        code, said, problems = alice.seamark("down")
        assert (code, "stopping job long" in said) == (0, True), problems
    finally:
        for user in (alice, bob, root):
            user.seamark("down")


def test_the_jobs_of_two_users_get_different_gpus(machine: Host) -> None:
    script = machine.root / "tmp/gpus.py"
    script.write_text("import os, time; print(os.environ.get('CUDA_VISIBLE_DEVICES'), flush=True); time.sleep(600)")
    script.chmod(0o644)
    root, alice, bob = (Member(machine, uid) for uid in (0, ALICE, BOB))
    try:
        for uid in (0, ALICE, BOB):
            done = machine.seamark(uid, "up", group=GROUP.gr_gid, CUDA_VISIBLE_DEVICES="MIG-a,MIG-b", **SHARED)
            assert done.returncode == 0, done
        for user, name, gpu in ((alice, "hers", "MIG-a"), (bob, "his", "MIG-b")):
            user.begin(*RUN, "--name", name, "--gpu-binding", "single", "/tmp/gpus.py")
            assert wait_for("its log", partial(user.first_line, name)) == f"[rank 0] {gpu}"
    finally:
        for user in (alice, bob, root):
            user.seamark("down")

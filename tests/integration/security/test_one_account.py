"""A cluster on the network serves one account. A shared one on one host records each member's job as that member."""

from __future__ import annotations

import grp
import json
import os
import pwd
import shlex
import sys
from contextlib import suppress

import pytest

from support.standalone import wait_for
from support.users import host

pytestmark = [
    pytest.mark.suite,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to be several users"),
]

BOB = 61_002
SEAMARK = shlex.join([sys.executable, "-m", "seamarkd.cli"])
HEAD = f"""
ip link set lo up
echo 'print("has run")' > /tmp/job.py
install -d -o {BOB} /tmp/bob
bob() {{ HOME=/tmp/bob setpriv --reuid={BOB} --regid={BOB} --clear-groups "$@" 2>&1; echo "code $?"; echo ===; }}
addresses="SEAMARK_LIGHTHOUSE_ADDRESS=tcp://127.0.0.1:29710 SEAMARK_LIGHTHOUSE_EVENTS=tcp://127.0.0.1:29711
    SEAMARK_COORDINATOR_ADDRESS=tcp://127.0.0.1:29712"
owner() {{ env $addresses SEAMARK_SECURITY_KEYS=/tmp/keys {SEAMARK} "$@" >&2; }}
trap 'owner down' EXIT
owner keys init
owner up
cp -a /tmp/keys /tmp/bob/keys
chown -R {BOB} /tmp/bob/keys
cd /tmp/bob
bob {SEAMARK} run --preload none /tmp/job.py
bob env $addresses SEAMARK_SECURITY_KEYS=/tmp/bob/keys {SEAMARK} run --detach --preload none /tmp/job.py
bob {SEAMARK} run --standalone --preload none /tmp/job.py
"""


def test_the_job_of_another_account_is_refused_with_and_without_the_settings():
    with host() as machine:
        done = machine.as_user(0, "unshare", "--net", "bash", "-c", HEAD, timeout=120)
    *refused, alone, _ = done.stdout.split("===\n")
    assert len(refused) == 2, done
    for text in refused:
        assert f"this cluster serves one account, root, so a job of user {BOB}" in text, done
        assert text.endswith("code 78\n")
    assert "has run" in alone


def test_the_history_of_a_members_detached_job_belongs_to_the_member():
    uid = pwd.getpwnam("nobody").pw_uid
    group = grp.getgrgid(100)
    shared = {"SEAMARK_SECURITY_GROUP": group.gr_name}
    with host() as machine:
        try:
            for user in (0, uid):
                assert machine.seamark(user, "up", group=group.gr_gid, **shared).returncode == 0
            (machine.root / "tmp/job.py").write_text("import time; time.sleep(2)")
            (machine.root / "tmp/job.py").chmod(0o644)
            command = ("run", "--detach", "--preload", "none", "--auto-resume", "--checkpoint-dir", "saves")
            submitted = machine.seamark(uid, *command, "/tmp/job.py", group=group.gr_gid, **shared)
            assert submitted.returncode == 0, submitted
            history = machine.root / f"tmp/home-{uid}/saves/_seamark.jobs"

            def last_files():
                with suppress(FileNotFoundError):
                    return [path for path in history.glob("*.json") if json.loads(path.read_text())["result"]]

            (path,) = wait_for("the end in the history", last_files)
            assert path.stat().st_uid == uid
        finally:
            for user in (uid, 0):
                machine.seamark(user, "down", group=group.gr_gid, **shared)

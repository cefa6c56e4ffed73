"""The soft limit of descriptors, each time in a process of its own."""

from __future__ import annotations

import resource
import subprocess
import sys

import pytest

HARD = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
BEGINNING = f"""
import os, resource, subprocess
from seamark._base.open_files import *
resource.setrlimit(resource.RLIMIT_NOFILE, (100, {HARD}))
def shell(**options): subprocess.run("ulimit -Sn", shell=True, **options)
raise_limit()
"""


@pytest.mark.parametrize(
    ("code", "printed"),
    [
        ("shell()", HARD),
        ("shell(preexec_fn=restorer())", 100),
        ("raise_limit(); restore_limit(); shell()", 100),
        ("restore_after_exec(variables_for_exec()); shell()", 100),
        ("restore_after_exec({}); shell()", HARD),
        ("resource.setrlimit(resource.RLIMIT_NOFILE, (50, 50)); restore_limit(); shell()", 50),
        ("os.dup2(0, 150); restore_limit(); close_all_from(3); print(os.path.exists('/proc/self/fd/150'))", False),
    ],
)
def test_a_child_gets_the_raised_or_the_inherited_limit(code: str, printed: object) -> None:
    done = subprocess.run([sys.executable, "-c", BEGINNING + code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == str(printed)

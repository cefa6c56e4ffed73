"""The keeper's modules without a running keeper: imports, requests, and the choice between fork and exec."""

from __future__ import annotations

import argparse
import dataclasses
import os
import socket
import subprocess
import sys
from contextlib import suppress
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import torch

import seamark._base.environment
import seamark._worker.activity.progress
import seamark._worker.host.host_memory
from seamarkd.agent.actions.connect_keeper import KEEPER
from seamarkd.agent.actions.keeper_answers import ProcessInfo
from seamarkd.agent.keeper.base import memory, records
from seamarkd.agent.keeper.base.huge_pages import restore, with_huge_pages
from seamarkd.agent.keeper.base.records import Record
from seamarkd.agent.keeper.base.requests import (
    MAX_PACKET_BYTES,
    Refused,
    environment,
    flag,
    integer,
    parse,
    request_id,
    seconds,
    text,
)
from seamarkd.agent.keeper.children import worker
from seamarkd.agent.keeper.children.child_process import PROGRAM, ChildSpec, add_options, arguments, task_of
from seamarkd.agent.keeper.children.store import Store
from seamarkd.agent.keeper.children.worker import Worker
from seamarkd.agent.keeper.imports.import_log import ImportLog, fingerprint, users_files
from seamarkd.agent.keeper.imports.preload import Preloaded, why_environment_needs_exec
from seamarkd.agent.keeper.server.endings import _has_fixed_port
from seamarkd.agent.keeper.server.job_code import JobCode
from seamarkd.agent.keeper.server.launch import Launcher, worker_task
from seamarkd.agent.keeper.standby.import_ahead import Bindings
from seamarkd.agent.keeper.standby.pool import Rank

# --- in the job's interpreter -------------------------------------------------------------------------------


def test_the_keeper_imports_only_the_standard_library_and_starts_no_thread() -> None:
    code = f"""
import ctypes, importlib.util, os, sys
sys.modules.pop("threading", None)  # Since Python 3.14, ctypes imports it.
spec = importlib.util.spec_from_file_location("entry", {str(KEEPER)!r})
entry = importlib.util.module_from_spec(spec)
spec.loader.exec_module(entry)
entry.package({str(KEEPER.parent)!r})
importlib.import_module("seamark_keeper.program")
foreign = {{name.partition(".")[0] for name in sys.modules}} - sys.stdlib_module_names
print(sorted(foreign - {{"__main__", "entry"}}), len(os.listdir("/proc/self/task")), "threading" in sys.modules)
"""
    # Without site-packages, and so without Seamark.
    done = subprocess.run([sys.executable, "-I", "-S", "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split("\n")[0] == "['seamark_keeper'] 1 False"


def test_the_keeper_adds_nothing_to_the_path_of_the_job() -> None:
    code = "import runpy, sys; sys.argv = ['x', '--help']; before = list(sys.path); "
    run = f"sys.path.insert(0, {str(KEEPER.parent)!r}); runpy.run_path({str(KEEPER)!r}, run_name='__main__')"
    check = f"{code}\ntry:\n  {run}\nexcept SystemExit:\n  print(sys.path == before)"
    done = subprocess.run([sys.executable, "-c", check], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[-1] == "True"


def test_the_keeper_and_the_client_use_the_same_names_and_layout() -> None:
    assert records.PROGRESS_FD == seamark._worker.activity.progress.PROGRESS_FD
    assert records.PROGRESS_BYTES == seamark._worker.activity.progress.PAGE_SIZE
    assert records.PROGRESS_NAME == seamark._worker.activity.progress.MEMFD_NAME
    assert memory.MEMORY_FD == seamark._base.environment.MEMORY_FD
    assert memory.MEMORY_NAME == seamark._worker.host.host_memory.MEMFD_NAME
    for name in ("INTERRUPTED", "SAVES_AT_SIGTERM", "DEBUGGER_QUIT", "ON_OTHER_HOSTS"):
        assert getattr(memory, name) == getattr(seamark._worker.host.host_memory, name)
    assert worker.WORKER == seamark._base.environment.WORKER
    assert records.MOST_LAUNCHED == seamark._worker.activity.progress.MOST_LAUNCHED
    assert worker.CHECKPOINT_DIR == seamark._base.environment.CHECKPOINT_DIR
    assert worker.CHECKPOINT_SECONDS == seamark._base.environment.CHECKPOINT_SECONDS
    fd = records.blank_page()
    read = seamark._worker.activity.progress.ProgressPage(fd)
    assert not read.discarded
    assert not records.says_discarded(fd)
    os.pwrite(fd, b"\1", records.PROGRESS_DISCARDED)
    assert read.discarded
    assert records.says_discarded(fd)
    read.close()
    os.close(fd)


def test_the_agent_reads_all_fields_that_the_keeper_sends_of_a_process() -> None:
    sent = {field.name for field in dataclasses.fields(Record)} - {"pidfd", "page", "gate"}
    assert sent == set(ProcessInfo.__struct_fields__)


# --- requests -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("packet", "code", "named"),
    [
        (b"", "malformed", "not one JSON object"),
        (b"[]", "malformed", "not one JSON object"),
        (b"{", "malformed", "not one JSON object"),
        (b"\xff", "malformed", "not one JSON object"),
        (b"[" * 100_000, "malformed", "not one JSON object"),
        (b" " * (MAX_PACKET_BYTES + 1), "too_large", str(MAX_PACKET_BYTES)),
    ],
)
def test_a_packet_that_is_not_a_request_is_refused_with_a_reason(packet: bytes, code: str, named: str) -> None:
    with pytest.raises(Refused, match=named) as refused:
        parse(packet)
    assert refused.value.code == code


@pytest.mark.parametrize("value", [None, 1, "", "a\0b", "\ud800", [], True])
def test_text_must_be_a_string_that_system_calls_accept(value: object) -> None:
    with pytest.raises(Refused, match="slot must be a string"):
        text({"slot": value}, "slot")


@pytest.mark.parametrize("value", [None, "1", 1.5, True, -1, 11])
def test_an_integer_must_be_within_its_bounds(value: object) -> None:
    with pytest.raises(Refused, match="port must be an integer from 0 to 10"):
        integer({"port": value}, "port", 0, 10)
    assert integer({"port": 10}, "port", 0, 10) == 10


@pytest.mark.parametrize("value", ["1", True, -1, float("nan"), float("inf"), 2e9, None])
def test_seconds_must_be_a_finite_number(value: object) -> None:
    with pytest.raises(Refused, match="grace must be a number of seconds"):
        seconds({"grace": value}, "grace")
    assert seconds({}, "grace") == 0


def test_a_flag_must_be_a_bool_and_a_request_id_an_int() -> None:
    assert flag({}, "final", True)
    with pytest.raises(Refused, match="true or false"):
        flag({"final": 1}, "final")
    assert [request_id(packet) for packet in ({}, {"id": 3}, {"id": "3"})] == [None, 3, None]


@pytest.mark.parametrize("env", [None, [], {"A": 1}, {"": "x"}, {"A=B": "x"}, {"A": "a\0"}, {"A\0": ""}])
def test_an_environment_must_be_one_that_exec_accepts(env: object) -> None:
    with pytest.raises(Refused, match="env must map names to strings"):
        environment({"env": env})
    assert environment({"env": {"A": ""}}) == {"A": ""}


WORKER = {"argv": ["t.py", ""], "cwd": "/", "num_threads": 2}


@pytest.mark.parametrize(
    ("more", "code"),
    [
        ({"argv": []}, "malformed"),
        ({"argv": [""]}, "malformed"),
        ({"argv": "t.py"}, "malformed"),
        ({"argv": ["t.py", 1]}, "malformed"),
        ({"cwd": "/nowhere"}, "bad_cwd"),
        ({"cpus": [True]}, "malformed"),
        ({"cpus": [-1]}, "malformed"),
        ({"cpus": 3}, "malformed"),
        ({"num_threads": 0}, "malformed"),
        ({"module": "yes"}, "malformed"),
    ],
)
def test_a_worker_that_cannot_run_is_refused_before_it_is_started(more: dict[str, Any], code: str) -> None:
    assert worker_task(dict(WORKER)) == Worker(["t.py", ""], False, "/", 2, [])
    with pytest.raises(Refused) as refused:
        worker_task(WORKER | more)
    assert refused.value.code == code


# --- fork or exec -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("env", "named"),
    [
        ({}, None),
        ({"RANK": "1", "NCCL_DEBUG": "INFO"}, None),
        ({"OMP_NUM_THREADS": "7"}, None),
        ({"OMP_PROC_BIND": "close"}, "OMP_PROC_BIND"),
        ({"PYTHONPATH": "/there"}, "PYTHONPATH"),
        ({"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"}, None),
        ({"TORCH_LOGS": "+dynamo"}, "TORCH_LOGS"),
        ({"LD_PRELOAD": "x.so", "LANG": "C"}, "LANG"),
    ],
)
def test_variables_that_are_read_when_a_program_starts_need_exec(env: dict[str, str], named: str | None) -> None:
    for asked, had in ((env, {}), ({}, env)):
        why = why_environment_needs_exec(asked, had)
        assert (why.split()[0] if why else None) == named
    assert why_environment_needs_exec(env, env) is None


@pytest.mark.parametrize(
    ("own", "given"),
    [
        (None, "glibc.malloc.hugetlb=1"),
        ("", "glibc.malloc.hugetlb=1"),
        ("glibc.malloc.check=1", "glibc.malloc.check=1:glibc.malloc.hugetlb=1"),
        ("glibc.malloc.hugetlb=0", "glibc.malloc.hugetlb=0"),
    ],
)
def test_a_program_is_started_with_huge_pages_and_then_has_the_environment_of_the_job(
    own: str | None, given: str
) -> None:
    env = {"RANK": "1"} | ({} if own is None else {"GLIBC_TUNABLES": own})
    assert with_huge_pages(env, page_size=65_536)["GLIBC_TUNABLES"] == (own or "")
    started = with_huge_pages(env, page_size=4096)
    assert started["GLIBC_TUNABLES"] == given
    restore(started)
    assert started == env


@pytest.mark.parametrize(
    "task",
    [
        Worker(["t.py"], False, "/", 1, []),
        Worker(["pkg.t", "--run", "5", "--", "-x", ""], True, "/a b", 3, [0, 7]),
        Store("::1", 29502, 4),
    ],
)
@pytest.mark.parametrize("held", [False, True])
def test_the_command_line_of_an_execed_process_names_its_task(task: Worker | Store, held: bool) -> None:
    line = arguments(task, held=held)
    ours, theirs = (line[: line.index("--")], line[line.index("--") + 1 :]) if "--" in line else (line, [])
    parser = argparse.ArgumentParser(allow_abbrev=False)
    add_options(parser)
    options = parser.parse_args(ours)
    assert task_of(options, theirs) == task
    assert options.gate == (4 if held and isinstance(task, Worker) else None)
    assert Path(PROGRAM) == KEEPER


def test_a_keeper_passes_on_no_imports_while_its_worker_is_importing() -> None:
    launcher, log = Launcher({}, Preloaded(), JobCode(""), None), ImportLog()
    spec = ChildSpec(Worker(["train.py"], False, "/", 1, []), {}, -1, -1, None)
    launcher.standbys._ranks["job/0"] = Rank(os.getpid(), spec, log)
    assert launcher.imports() == ""
    log.note_import("numpy")
    assert launcher.imports() is None


def test_a_fingerprint_has_settings_but_not_the_variable_of_a_loop_over_a_set(monkeypatch: pytest.MonkeyPatch) -> None:
    def of(**names: object) -> str:
        monkeypatch.setitem(sys.modules, "package", module := ModuleType("package"))
        vars(module).update(names, KINDS={"a", "b"})
        return fingerprint("package")

    assert of(kind="a") == of(kind="b")
    assert of(kind="c") != of(kind="d")
    assert of(DEFAULT="a") != of(DEFAULT="b")
    assert of(table=torch.zeros(1)) == of(table=torch.ones(1)) != of(table=torch.ones(1).half())
    assert of(table=[0]) == of(table=[1]) != of(table=(1,))


@pytest.mark.parametrize(("folder", "is_users"), [("project", True), ("site-packages", False)])
def test_a_namespace_package_is_judged_by_its_directory(tmp_path: Path, folder: str, is_users: bool) -> None:
    (package := tmp_path / folder / "models").mkdir(parents=True)
    (module := tmp_path / folder / "data.py").touch()
    for path in (package, module):
        spec = PathFinder.find_spec(path.stem, [str(path.parent)])
        assert spec is not None
        assert users_files(spec) == ([str(path)] if is_users else [])


@pytest.mark.parametrize(
    ("name", "old", "new", "is_patch"),
    [("limit", 1, 2, True), ("limit", 0.5, float("0.5"), False), ("_count", 1, 2, False), ("_pick", min, max, True)],
)
def test_another_function_or_public_setting_is_a_patch(
    monkeypatch: pytest.MonkeyPatch, name: str, old: object, new: object, is_patch: bool
) -> None:
    bindings = Bindings()
    # Threads of other tests may change the other modules.
    bindings._seen.update(sys.modules)
    monkeypatch.setitem(sys.modules, "package", module := ModuleType("package"))
    setattr(module, name, old)
    bindings.add_new_modules()
    setattr(module, name, new)
    assert bindings.first_change({name}) == (f"package.{name}" if is_patch else None)


@pytest.mark.parametrize(
    ("address", "by_number", "is_fixed"), [("127.0.0.1", False, False), ("127.0.0.1", True, True), ("", False, True)]
)
def test_a_port_is_fixed_unless_the_kernel_chose_it_for_one_address(
    address: str, by_number: bool, is_fixed: bool
) -> None:
    with socket.socket() as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        lowest_chosen = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
        for port in range(lowest_chosen - 1, 0, -1) if by_number else [0]:
            with suppress(OSError):
                server.bind((address, port))
                break
        else:
            pytest.skip("no such port is free")
        server.listen()
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[server.fileno()]) as process:
            assert _has_fixed_port(process.pid) is is_fixed

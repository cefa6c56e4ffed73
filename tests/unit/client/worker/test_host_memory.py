"""The job's memory on a host: named areas in one sparse file, each with a header and data."""

from __future__ import annotations

import mmap
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from seamark._base.environment import MEMORY_FD
from seamark._base.system_calls import memfd_create
from seamark._worker.host.host_memory import MEMFD_NAME, HostMemory, host_memory

MEGABYTE = 1 << 20


@pytest.fixture
def fd() -> Iterator[int]:
    made = memfd_create(MEMFD_NAME)
    yield made
    os.close(made)


class Killed(BaseException):
    """The writing process ends here."""


@pytest.mark.parametrize("earlier", [[], [b"first"], [b"first", b"second"], [b"first", b"second", b"3"]])
@pytest.mark.parametrize("written", [0, 3, len(b"the new header")])
def test_a_replacement_that_is_cut_off_leaves_the_header_before(
    fd: int, monkeypatch: pytest.MonkeyPatch, earlier: list[bytes], written: int
) -> None:
    area = HostMemory(fd).area("rank")
    for header in earlier:
        area.write_header(header)
    pwrite = os.pwrite

    def cut_off(fd: int, data: bytes, offset: int) -> int:
        pwrite(fd, data[:written], offset)
        raise Killed

    for _ in range(2):
        with monkeypatch.context() as patch:
            patch.setattr(os, "pwrite", cut_off)
            with pytest.raises(Killed):
                area.write_header(b"the new header")
        assert area.read_header() == (earlier[-1] if earlier else b"")
    area.write_header(b"whole")
    assert area.read_header() == b"whole"


def test_a_later_process_finds_each_area_by_its_name(fd: int) -> None:
    memory = HostMemory(fd)
    for name in ("a", "b"):
        area = memory.within("training").area(name)
        area.write_header(name.encode())
        with area.map(MEGABYTE) as data:
            area.allocate(data, 0, MEGABYTE)
            data[-1:] = name.encode()
    memory.area("a").write_header(b"outside")

    later = HostMemory(fd).within("training")
    assert later.id == memory.id
    assert list(later.areas()) == ["a", "b"]
    assert later.areas("b") == {"b": later.area("b")}
    for name, area in later.areas().items():
        with area.map(MEGABYTE) as data:
            assert area.read_header() == data[-1:] == name.encode()


@pytest.mark.parametrize("has_populate", [True, False])
def test_only_allocated_data_takes_memory_until_it_is_freed(fd: int, has_populate, monkeypatch) -> None:
    if not has_populate:
        monkeypatch.setattr("seamark._worker.host.host_memory._MADV_POPULATE_WRITE", 9_999)
    memory = HostMemory(fd)
    area, other = memory.area("area"), memory.area("other")
    other.write_header(b"stays")

    def used() -> int:
        return os.fstat(area.fd).st_blocks * 512

    before = used()
    for size in (4 * MEGABYTE, 8 * MEGABYTE):
        area.allocate(area.map(8 * MEGABYTE), size - 4 * MEGABYTE, 4 * MEGABYTE)
        # One page more has the size.
        assert (used(), memory.used_bytes()) == (before + size + mmap.PAGESIZE, size)
    area.write_header(b"goes")
    area.free()
    assert (used(), memory.used_bytes()) == (before, 0)
    assert (area.read_header(), other.read_header()) == (b"", b"stays")


ADDS_NAMES = """
import sys
from seamark._worker.host.host_memory import host_memory

print(flush=True)
sys.stdin.read()
memory = host_memory()
for number in range(50):
    memory.area(f"common-{number}")
    name = f"{sys.argv[1]}-{number}"
    memory.area(name).write_header(name.encode())
print(memory.id)
"""


def test_processes_that_add_names_at_once_get_an_area_for_each_name(fd: int) -> None:
    env = os.environ | {MEMORY_FD: str(fd)}
    processes = [
        subprocess.Popen(
            [sys.executable, "-c", ADDS_NAMES, name],
            env=env,
            pass_fds=[fd],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        for name in "xyz"
    ]
    for process in processes:
        assert process.stdout is not None
        process.stdout.readline()
    for process in processes:
        assert process.stdin is not None
        process.stdin.close()
        process.stdin = None
    ids = {process.communicate()[0].decode().strip() for process in processes}
    memory = HostMemory(fd)
    assert ids == {memory.id}
    assert len(memory.areas("common-")) == 50
    for name in (f"{process}-{number}" for process in "xyz" for number in range(50)):
        assert memory.area(name).read_header() == name.encode()


def test_a_variable_that_names_another_file_gives_no_memory_and_leaves_the_file_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (tmp_path / "file").open("w+b") as file:
        for number in (str(file.fileno()), "100000", "five", ""):
            monkeypatch.setenv(MEMORY_FD, number)
            assert host_memory() is None
    assert (tmp_path / "file").read_bytes() == b""


def test_a_lock_outlasts_the_other_descriptors_and_mappings_of_its_process(fd: int) -> None:
    memory = HostMemory(fd)
    area = memory.area("record")
    with area.locked():
        memory.area("another").map(MEGABYTE).close()
        assert area.is_held()
    assert not area.is_held()


def test_a_forked_child_does_not_keep_the_lock_of_a_process_that_has_died(fd: int) -> None:
    program = f"""
import os
from seamark._worker.host.host_memory import HostMemory
with HostMemory({fd}).area("record").locked():
    if not os.fork():
        print("forked", flush=True)
        os.read(0, 1)
    os._exit(0)
"""
    with subprocess.Popen(
        [sys.executable, "-c", program], pass_fds=[fd], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout.readline() == b"forked\n"
        process.wait()
        assert not HostMemory(fd).area("record").is_held()


def test_an_area_is_emptied_where_the_kernel_can_punch_no_hole(fd: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("seamark._worker.host.host_memory._fallocate", lambda *_: -1)
    area = HostMemory(fd).area("snapshot")
    area.allocate(area.map(MEGABYTE), 0, MEGABYTE)
    area.map_numbers()[0] = 7.0
    for header in (b"first", b"second"):
        area.write_header(header)
    area.free()
    assert (area.read_header(), area.read_numbers(), area.allocated()) == (b"", (0.0, 0.0), MEGABYTE)

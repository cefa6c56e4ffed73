"""Which files of the compilers' caches travel, and what a new machine does with them. Nothing is compiled here."""

import json
import os
import struct
from types import SimpleNamespace

import pytest

from seamark._auto.hooks import compiling
from seamark._auto.sync import cache_entries, compile_cache
from seamark._auto.sync.cache_entries import MOST_BYTES, MOST_BYTES_OF_OLDER, RECENTLY, CacheEntry
from seamark._auto.sync.compile_cache import CompileCache
from seamark._auto.sync.lists import digest_of
from seamark._auto.sync.places import Barriers
from seamark._torch import compilers
from seamark._worker.host.host_memory import HostMemory

CODE, KERNEL = "c" + "ab" * 25 + "c", "AB" * 26
SOURCE, LIBRARY, GRAPH = f"ab/{CODE}.py", f"ab/{CODE}.main.so", f"fxgraph/ab/{CODE}/{CODE[1:]}"
ELF = b"\x7fELF\x02".ljust(40, b"\0") + struct.pack("=Q10xHH2x", 64, 64, 1) + b"s" * 64
USUAL = {SOURCE: b"source", LIBRARY: ELF, GRAPH: b"graph"}


def fill(root, contents):
    for name, data in contents.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(data)


def files_in(root):
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


@pytest.fixture
def told(monkeypatch):
    texts = []
    for module in (compile_cache, compiling):
        monkeypatch.setattr(module, "tell_user", texts.append)
    return texts


@pytest.fixture
def host(tmp_path, told):
    """Makes a host whose compiler is about to use the cache ``name``."""
    memories = []

    def make(name, *, index=0, key="key", compiler="inductor", memory=None):
        if memory is None:
            memories.append(memory := HostMemory.private())
        cache, run, root = CompileCache(memory, 1), str(tmp_path / "run"), tmp_path / name
        cache.before_use(run, index, [(compiler, str(root))], lambda: key)

        def send(contents, are_open=()):
            fill(root, contents)
            cache.send(run, lambda: {str(root / each) for each in are_open}, lambda: None)

        return SimpleNamespace(root=root, send=send, memory=memory)

    yield make
    for memory in memories:
        os.close(memory.area("any").fd)


def packs_in(tmp_path):
    return sorted(tmp_path.rglob("*.zip"))


@pytest.mark.parametrize(
    ("name", "travels"),
    [
        (SOURCE, True),
        (GRAPH, True),
        (f"aotautograd/{CODE}/{CODE[1:]}", True),
        (f"ab/{CODE}.so.load_ok", True),
        (f"ab/{'0' * 64}.best_config", True),
        (f"ab/{CODE}.main.o", False),
        (f"locks/{CODE}.lock", False),
        (f"precompiled_headers/{CODE}.h.gch", False),
        (f"fxgraph/ab/{CODE}/.12.34.tmp", False),
        (f"triton/0/{KERNEL}/tmp.pid_1_2/kernel.cubin", False),
        ("dynamo/code_state_job.pkl", False),
        ("ab/notes.txt", False),
        ("train.py", False),
    ],
)
def test_only_the_entries_of_a_cache_travel(host, name, travels):
    host("first").send({name: b"data"})
    assert files_in(host("second").root) == ({name: b"data"} if travels else {})


def test_a_checkpoint_adds_only_new_entries_also_on_the_next_machine(host, tmp_path):
    (first := host("first")).send({SOURCE: b"source"})
    first.send({})
    host("second").send({GRAPH: b"graph"})
    assert sorted(len(compile_cache.unpacked(pack.read_bytes())) for pack in packs_in(tmp_path)) == [1, 1]
    assert files_in(host("third").root) == {SOURCE: b"source", GRAPH: b"graph"}


def test_no_file_in_the_cache_is_replaced(host, tmp_path):
    host("first").send(USUAL)
    fill(tmp_path / "second", own := {SOURCE: b"edited", "notes.txt": b"notes"})
    assert files_in(host("second").root) == USUAL | own


@pytest.mark.parametrize(("data", "are_open"), [(b"", []), (ELF[:-1], []), (bytes(128), []), (ELF, [LIBRARY])])
def test_a_library_waits_until_the_linker_has_finished_it(host, data, are_open):
    (first := host("first")).send({LIBRARY: data}, are_open)
    assert files_in(host("second").root) == {}
    first.send({LIBRARY: ELF})
    assert files_in(host("third").root) == {LIBRARY: ELF}


def test_code_that_opens_a_file_of_the_cache_by_its_path_stays(host):
    comment = f"# kernel path: {(first := host('first')).root}/{SOURCE}".encode()
    first.send({GRAPH: f'loadKernel("{first.root}/ab/{CODE}.cubin")'.encode(), SOURCE: comment})
    assert files_in(host("second").root) == {SOURCE: comment}


@pytest.mark.parametrize(("compiler", "folder"), [("triton", KERNEL), ("inductor", f"triton/0/{KERNEL}")])
def test_a_triton_kernel_travels_when_it_is_complete_and_gets_its_new_paths(host, compiler, folder):
    (first := host("first", compiler=compiler)).send({f"{folder}/add.cubin": b"binary"})
    assert files_in(host("second", compiler=compiler).root) == {}
    group = {"child_paths": {"add.cubin": f"{first.root}/{folder}/add.cubin"}}
    first.send({f"{folder}/__grp__add.json": json.dumps(group).encode()})
    found = files_in(root := host("third", compiler=compiler).root)
    assert json.loads(found.pop(f"{folder}/__grp__add.json")) == {
        "child_paths": {"add.cubin": f"{root}/{folder}/add.cubin"}
    }
    assert found == {f"{folder}/add.cubin": b"binary"}


@pytest.mark.parametrize(
    "damage", [lambda data: b"", lambda data: data[:-9], lambda data: data[:99] + b"!" + data[100:]]
)
def test_a_damaged_pack_is_left_out_and_its_entries_are_stored_again(host, tmp_path, told, damage):
    (first := host("first")).send({SOURCE: b"source"})
    (pack,) = packs_in(tmp_path)
    first.send({GRAPH: b"graph"})
    pack.write_bytes(damage(pack.read_bytes()))
    second = host("second")
    assert files_in(second.root) == {GRAPH: b"graph"}
    second.send(USUAL)
    assert files_in(host("third").root) == USUAL
    assert ["damaged" in text for text in told] == [True]


def test_a_name_that_no_entry_has_is_not_unpacked(host, tmp_path):
    names = ["inductor/../outside", f"inductor/triton/0/{KERNEL}/..", "inductor/train.py", f"inductor/{SOURCE}"]
    data = compile_cache.packed({name: {name: b"data"} for name in names})
    fill(tmp_path / "run/outputs/compiled/key/host-0", {f"{digest_of(data)}.zip": data})
    assert files_in(host("second").root) == {SOURCE: b"data"}
    assert not (tmp_path / "outside").exists()


def test_other_versions_or_hardware_get_nothing(host, told):
    host("first").send(USUAL)
    assert files_in(host("second", key="other").root) == {}
    assert "other versions or other hardware" in told[0]


def test_each_host_gets_its_own_entries_and_a_new_one_those_of_another(host):
    for index, each in enumerate([host("first"), host("second", index=1)]):
        each.send({SOURCE: b"%d" % index})
    assert [files_in(host(f"new-{index}", index=index).root)[SOURCE] for index in range(3)] == [b"0", b"1", b"0"]


def test_ranks_with_caches_of_their_own_all_send_and_restore(host):
    first = host("rank-0")
    fill(host("rank-1", memory=first.memory).root, {GRAPH: b"graph"})
    first.send({SOURCE: b"source"})
    second = host("new-0")
    assert files_in(second.root) == files_in(host("new-1", memory=second.memory).root)
    assert set(files_in(second.root)) == {SOURCE, GRAPH}


NOW = 10 * RECENTLY


@pytest.mark.parametrize(
    ("size", "written", "used", "stored", "is_sent"),
    [
        (MOST_BYTES, NOW, NOW, 0, True),
        (1, NOW, NOW, MOST_BYTES, False),
        (1, NOW + 101, NOW + 101, 0, False),
        (1, 0, NOW - 1, 0, True),
        (1, 0, NOW - 1, MOST_BYTES_OF_OLDER, False),
        (1, 0, NOW - RECENTLY - 1, 0, False),
    ],
)
def test_the_entries_of_a_shared_cache_are_bounded(size, written, used, stored, is_sent):
    entry = CacheEntry("name", "", size, written, used)
    assert cache_entries.chosen([entry], {"other": stored}, NOW, NOW + 100) == [entry] * is_sent


def test_a_cache_in_the_working_directory_is_no_output_but_the_files_beside_it_are(tmp_path):
    outputs = {"ab/notes.txt": b"", "cache/data.bin": b"", f"{'a_long_name_' * 3}of_runs/log": b""}
    fill(tmp_path, USUAL | outputs | {f"{KERNEL}/add.cubin": b"", f"ab/{CODE}.main.o": b""})
    barriers = Barriers(caches=[str(tmp_path)])
    travelling = (path for path in tmp_path.rglob("*") if path.is_file() and not barriers.of(str(path), str(tmp_path)))
    found = {os.path.relpath(path, tmp_path) for path in travelling}
    assert found == set(outputs)


def test_a_cache_that_cannot_be_written_is_only_a_warning(host, tmp_path, told, monkeypatch):
    (first := host("first", key=compile_cache.key_of([]))).send(USUAL)
    (tmp_path / "file").touch()
    travel = SimpleNamespace(compile_cache=CompileCache(first.memory, 2))
    run = SimpleNamespace(is_in_script=True, travel=travel, directory=str(tmp_path / "run"))
    monkeypatch.setattr(compiling, "current_run", lambda: run)
    monkeypatch.setattr(compilers, "describe_platform", list)
    monkeypatch.setattr(compilers, "caches_in_use", lambda compiler: {compiler: str(tmp_path / "file")})
    compiling._before_use("inductor")
    assert "the compile cache is not restored" in told[0]


@pytest.mark.parametrize(
    ("seconds", "directory", "setting", "count"),
    [(31, "s3://b/run", "", 1), (29, "s3://b/run", "", 0), (31, "", "", 0), (31, "s3://b/run", "0", 0),
     (31, "s3://b/run", "1", 0)],
)  # fmt: skip
def test_the_option_is_suggested_once_if_it_helps(tmp_path, told, monkeypatch, seconds, directory, setting, count):
    notes = {}
    run = SimpleNamespace(travel=True, record=SimpleNamespace(rank=0), directory=directory or str(tmp_path))
    run.notes, run.note = notes, lambda name: notes.update({name: True})
    monkeypatch.setattr(compilers, "seconds_of_compiling", lambda: seconds)
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setenv("SEAMARK_KEEP_COMPILE_CACHE", setting)
    for _job in range(2):
        monkeypatch.setattr(compiling, "_is_settled", False)
        compiling.suggest_option(run)
    assert len(told) == count

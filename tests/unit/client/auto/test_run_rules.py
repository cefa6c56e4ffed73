"""The identity of a run, its fingerprint, its record, and the names of its outputs."""

import os
import time
from pathlib import Path

import pytest

from seamark._auto.files.journal import Journal
from seamark._auto.files.outputs import MOST_PATHS, Outputs
from seamark._auto.phases import RunPhase, ScriptPosition
from seamark._auto.record import names
from seamark._auto.record.events import DamagedRecord, Marked, Note, RunRecord, Wrote, read_events
from seamark._auto.record.fingerprint import Sources
from seamark._worker.host.launched import checksum_of


@pytest.mark.parametrize(
    "words",
    [["--main_process_ip", "@"], ["--rdzv-endpoint=@:1"], ["-c", "MASTER_ADDR=@ torchrun --master_addr @ x.py"]],
)
def test_an_address_is_no_part_of_the_identity(words):
    def identity(address, *more):
        return names.identity_of(["launch", *(word.replace("@", address) for word in words), *more], {})

    assert identity("10.0.0.1") == identity("node7") != identity("node7", "--lr=1")


def test_only_a_task_changes_the_name_that_earlier_releases_have_used():
    command = ["train.py", "--lr", "1"]
    assert names.identity_of(command, {"SLURM_JOB_ID": "7"}) == f"_seamark-{checksum_of(command):08x}"
    assert len({names.identity_of(command, {"SLURM_ARRAY_TASK_ID": task}) for task in "01"}) == 2


@pytest.mark.parametrize("form", ["%Y-%m-%d_%H-%M-%S", "%b%d_%H-%M-%S", "%y%m%d-%H%M", "%H-%M-%S", "%s", "%FT%T"])
def test_a_name_with_a_time_leads_to_the_first_one(form):
    first, later = (time.strftime(f"runs/gpt_{form}/log", time.localtime(at)) for at in (1.8e9, 1.81e9))
    assert names.has_time(later, 1.81e9, 1.81e9)
    assert not names.has_time(first, 1.81e9, 1.81e9)
    assert names.pattern_of(first) == names.pattern_of(later)
    assert names.with_stamps(later, names.STAMP.findall(first)) == first


def test_the_fingerprint_has_no_secrets_and_nothing_of_the_job():
    (sources := Sources()).add("a.py", b"environ['SEED'], getenv('HF_TOKEN'), environ.get('SLURM_JOB_ID')")
    assert list(sources.variables()) == ["SEED"]


def test_a_record_survives_a_cut_last_line_and_one_wrong_byte_but_no_other_damage(tmp_path):
    (record := RunRecord({})).places.append(str(tmp_path))
    for name in ("caf\udce9", "second"):
        record.add(Note(name))
    (file,) = tmp_path.iterdir()
    file.write_bytes(file.read_bytes()[:-5])
    assert [note.name for note in read_events(str(tmp_path))] == ["caf\udce9"]
    file.write_bytes(file.read_bytes().replace(b"caf", b"cat"))
    assert [note.name for note in read_events(str(tmp_path))] == ["caf\udce9"]
    file.write_bytes(file.read_bytes().replace(b"cat", b"dog"))
    with pytest.raises(DamagedRecord, match="--from-scratch"):
        read_events(str(tmp_path))


def test_the_record_is_bounded():
    outputs = Outputs(record := RunRecord({}), [], ScriptPosition(RunPhase.FIRST_SETUP))
    for number in range(3 * MOST_PATHS):
        outputs.add(f"/data/{number % 100}/{number}.jpg", "binary", is_new=True)
    assert len(record.read()) == MOST_PATHS


def test_the_dated_logs_of_many_ranks_are_linked_without_a_warning(tmp_path, caplog):
    for rank in range(4):
        (first := tmp_path / f"{rank}.monday.log").write_text(str(rank))
        record = RunRecord({})
        record.rank = rank
        assert Outputs(record, [], ScriptPosition(RunPhase.FIRST_SETUP)).link(
            new := str(tmp_path / f"{rank}.tuesday.log"), str(first)
        )
        assert os.path.samefile(new, first)
    assert not [record.message for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.parametrize("kind", ["text", "directory"])
@pytest.mark.parametrize("name", ["pid{n}{rank}", "{rank}.{time}", "log_{rank}_at_{time}", "{time}{rank}"])
def test_each_rank_finds_its_own_output_and_a_new_rank_finds_none(tmp_path, kind, name):
    def path(rank, n):
        return str(tmp_path / name.format(rank=rank, n=n, time=time.strftime(f"%Y%m%d-%H%M{n}")))

    def outputs(rank, earlier):
        record = RunRecord({})
        record.rank = rank
        return record, Outputs(record, earlier, ScriptPosition(RunPhase.REPEATED_SETUP))

    events = []
    for rank in range(2):
        record, first = outputs(rank, [])
        Path(path(rank, 10)).touch()
        first.add(path(rank, 10), kind, is_new=True)
        events += [*record.read(), Wrote(path(rank, 10), kind, 1, rank=rank)]
    for rank in (2, 1, 0):
        _, again = outputs(rank, events)
        again.link_to_first_attempts_output(path(rank, 20), kind)
        assert again.links == ({path(rank, 20): path(rank, 10)} if rank < 2 else {})


@pytest.mark.parametrize(("name", "is_shared"), [("/run_{time}", True), ("/rank{rank}-{time}", False)])
def test_a_second_rank_shares_a_dated_folder_unless_that_names_the_rank(name, is_shared):
    def made(rank, time):
        return Wrote(name.format(rank=rank, time=time), "directory", 0, True, has_time=True, rank=rank)

    first = made(0, "20310102-100000")
    assert Journal([first]).first_name(made(1, "20310102-110000"), ()) == (first.path if is_shared else "")


def test_neither_a_day_nor_one_of_several_numbers_becomes_a_link():
    def made(path, has_time=False):
        return Wrote(path, "directory", 0, True, names.pattern_of(path), has_time)

    day, run = made("/out/2031-01-02", True), made("/out/2031-01-02/10-00-00", True)
    journal = Journal([day, run, made("/fold0"), made("/fold1"), Wrote("/fold0/last.pt", "checkpoint", 1)])
    new = [made("/out/2031-01-03", True), made("/out/2031-01-03/11-00-00", True), made("/fold2")]
    assert [journal.first_name(each, ()) for each in new] == ["", run.path, ""]


@pytest.mark.parametrize(
    ("content", "is_hidden"), [(bytes(4096), True), (bytes(4096) + b"tokens", False)], ids=["zeros", "data"]
)
def test_the_folder_of_a_failed_setup_is_hidden_if_its_array_is_still_empty(tmp_path, content, is_hidden):
    (tmp_path / "array.dat").write_bytes(content)
    journal = Journal([Wrote(str(tmp_path), "directory", 0, True)])
    assert (str(tmp_path) in journal.outputs(0)) == is_hidden


@pytest.mark.parametrize(
    ("count", "has_optimizer", "is_read", "is_hidden"),
    [(2, True, False, True), (2, False, False, False), (2, True, True, False), (20, True, False, False)],
    ids=["results", "prepared data", "cache", "data set"],
)
def test_a_folder_with_the_results_of_a_first_evaluation_is_hidden(tmp_path, count, has_optimizer, is_read, is_hidden):
    events = [Wrote(str(tmp_path), "directory", 0, True)]
    folders = {str(tmp_path)}
    for number in range(count):
        path = tmp_path / str(number) / "sample.png"
        path.parent.mkdir()
        path.write_bytes(b"pixels")
        folders.add(str(path.parent))
        events.append(Wrote(str(path.parent), "directory", 0, True))
        events.append(Wrote(str(path), "binary", 0, True, has_optimizer=has_optimizer))
        if is_read:
            events.append(Marked(str(path), "input"))
    assert Journal(events).outputs(0) == (folders if is_hidden else set())

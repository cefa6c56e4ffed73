"""The lines of several ranks and of other writers in one file, across attempts. No process is started."""

import os
import random
import shutil
import time

import pytest

from seamark._auto.files import appends
from seamark._auto.files.appends import Appends
from seamark._auto.files.outputs import Outputs
from seamark._auto.phases import RunPhase, ScriptPosition
from seamark._auto.record import events
from seamark._auto.record.events import UPDATED, Note, RunRecord
from seamark._auto.record.names import checksum
from seamark._migrations import tails
from seamark._objects.mount import Mount
from seamark._state.known_losses import forget_losses, known_losses
from seamark._worker.host.host_memory import HostMemory
from support.call_counts import count_calls


class Rank:
    """One rank of a job with its own memory, whose run has the directory ``run``."""

    def __init__(self, home, rank, job, memory):
        self.path = str(home / "log.txt")
        self.record = RunRecord({".": str(home)}, memory=memory, name="run")
        self.record.rank = rank
        self.record.job = job
        self.record.places.append(str(home / "run"))
        earlier = [each for each in self.record.read() if each.job != job]
        self.position = ScriptPosition(RunPhase.REPEATED_SETUP if earlier else RunPhase.FIRST_SETUP)
        self.outputs = Outputs(self.record, earlier, self.position)

    def write(self, line):
        if self.position.phase is RunPhase.REPEATED_SETUP:
            self.outputs.logs.spare(self.path)
        is_new = not os.path.exists(self.path)
        with open(self.path, "a") as file:
            self.outputs.add(self.path, "text", is_new=is_new)
            self.outputs.logs.add_file(self.path, "a", file, is_new=is_new)
            print(line, file=file)

    def train(self):
        self.position.phase = RunPhase.TRAINING
        self.position.stage = 1
        self.record.add(Note(UPDATED))
        self.outputs.logs.note_writes()

    def snapshot(self):
        return self.outputs.logs.sizes(), self.outputs.logs.ends(), time.time()

    def resume(self, snapshot):
        self.train()
        if snapshot:
            self.outputs.log_rewind.resume(*snapshot)
        else:
            self.outputs.log_rewind.start_over(is_from_start=True)


@pytest.fixture
def job(tmp_path, monkeypatch):
    """Starts the ranks of a new job."""
    (tmp_path / "run").mkdir()
    forget_losses()

    def start(size=1):
        monkeypatch.setenv("WORLD_SIZE", str(size))
        memory = HostMemory.private()
        return [Rank(tmp_path, rank, memory.id, memory) for rank in range(size)]

    yield start
    forget_losses()


def add(home, line):
    with (home / "log.txt").open("a") as file:
        print(line, file=file)


def lines(home):
    return (home / "log.txt").read_text().splitlines()


@pytest.mark.parametrize("seed", range(15))
def test_each_line_of_each_writer_is_there_once(job, tmp_path, seed):
    draw = random.Random(seed)
    size = draw.randint(1, 3)
    form = draw.choice(["step {step} of rank {rank}", "{step}", "a step"])
    others = []
    saved = {0: [None] * size}

    def in_any_order(ranks):
        for rank in draw.sample(ranks, size):
            if draw.random() < 0.15:
                others.append(f"other {len(others)}")
                add(tmp_path, others[-1])
            yield rank

    for attempt, end in enumerate([*(draw.randint(2, 12) for _ in range(3)), 12]):
        ranks = job(size)
        for rank in in_any_order(ranks):
            rank.write("begins")
        first = draw.choice(list(saved))
        saved = {step: each for step, each in saved.items() if step <= first}
        for step in range(first, max(end, first + 1)):
            # A rank may write its next line before another has resumed, or has taken its snapshot.
            snapshots = [None] * size
            for rank in in_any_order(ranks):
                if step > first:
                    snapshots[rank.record.rank] = rank.snapshot()
                elif attempt:
                    rank.resume(saved[first][rank.record.rank])
                else:
                    rank.train()
                rank.write(form.format(step=step, rank=rank.record.rank))
            if step > first:
                saved[step] = snapshots
    own = [form.format(step=step, rank=rank) for step in range(12) for rank in range(size)]
    assert sorted(lines(tmp_path)) == sorted([*["begins"] * size, *own, *others])
    assert not known_losses()


def killed_after_two_more_lines(job, size=1):
    ranks = job(size)
    for step in range(4):
        for rank in ranks:
            rank.train()
            rank.write(f"step {step}")
        if step == 1:
            snapshots = [rank.snapshot() for rank in ranks]
    return snapshots


def test_the_later_lines_of_a_rank_that_is_gone_are_taken_out(job, tmp_path):
    snapshots = killed_after_two_more_lines(job, 2)
    job()[0].resume(snapshots[0])
    assert lines(tmp_path) == ["step 0", "step 0", "step 1", "step 1"]


def test_lines_are_found_behind_a_remark_at_the_top(job, tmp_path):
    (snapshot,) = killed_after_two_more_lines(job)
    (tmp_path / "log.txt").write_text("\n".join(["a remark", *lines(tmp_path), ""]))
    job()[0].resume(snapshot)
    assert (lines(tmp_path), known_losses()) == (["a remark", "step 0", "step 1"], ())


def test_a_copy_that_ends_within_a_range_is_cut(job, tmp_path):
    (snapshot,) = killed_after_two_more_lines(job)
    os.truncate(tmp_path / "log.txt", len("step 0\nstep 1\nste"))
    job()[0].resume(snapshot)
    assert lines(tmp_path) == ["step 0", "step 1"]


def test_a_write_that_the_kill_has_prevented_takes_no_line_of_another(job, tmp_path):
    (rank,) = job()
    rank.train()
    rank.write("step 0")
    snapshot = rank.snapshot()
    rank.write("step 1")
    rank.write("step 2")
    os.truncate(rank.path, len("step 0\nstep 1\n"))
    add(tmp_path, "a note")
    job()[0].resume(snapshot)
    assert lines(tmp_path) == ["step 0", "a note"]


@pytest.mark.parametrize("is_replay", [False, True])
def test_another_table_of_the_same_name_is_not_cut(job, tmp_path, is_replay):
    (snapshot,) = killed_after_two_more_lines(job)
    (tmp_path / "log.txt").write_text("mine 0\nmine 1\nmine 2\n")
    job()[0].resume(None if is_replay else snapshot)
    assert (lines(tmp_path), bool(known_losses())) == (["mine 0", "mine 1", "mine 2"], not is_replay)


def test_a_log_that_the_script_has_replaced_is_no_loss(job, tmp_path):
    (rank,) = job()
    rank.train()
    rank.write("step 0")
    snapshot = rank.snapshot()
    rank.outputs.before_leaving(rank.path)
    (tmp_path / "log.txt").write_text("a summary\n")
    job()[0].resume(snapshot)
    assert (lines(tmp_path), known_losses()) == (["a summary"], ())


def test_a_rank_that_moves_to_a_host_with_another_log_does_not_fall(job, tmp_path, monkeypatch):
    (snapshot,) = killed_after_two_more_lines(job)
    (tmp_path / "log.txt").write_text("of this host\n")
    monkeypatch.setattr(appends, "_boot", lambda: 7)
    job()[0].resume(snapshot)
    assert (lines(tmp_path), known_losses()) == (["of this host"], ())


def test_a_spawned_process_takes_its_early_lines_along_to_its_rank(job):
    (rank,) = job()
    rank.write("begins")
    rank.record.rank = 1
    rank.outputs.logs.note_writes()
    assert [each.rank for each in Appends(rank.record).of(rank.path)] == [1]


@pytest.mark.parametrize("place", ["directory", "output list"])
def test_a_stored_tail_is_still_read(job, tmp_path, place):
    (snapshot,) = killed_after_two_more_lines(job)
    for path in (tmp_path / "run").glob("appends-*"):
        path.unlink()
    slot = tails.SLOT.pack(time.time(), checksum("./log.txt"), 0, 0, 0, 28)
    (rank,) = job()
    if place == "directory":
        (tmp_path / "run/tails").write_bytes(bytes(3 * len(slot)) + slot)
    else:
        Appends(rank.record).adopt([slot.hex(), "damaged"])
    rank.resume(snapshot)
    assert lines(tmp_path) == ["step 0", "step 1"]


def test_a_single_writer_needs_few_slots_and_several_reuse_theirs(job, monkeypatch):
    monkeypatch.setattr(appends, "SLOTS", 100)
    (rank,) = job()
    table = Appends(rank.record)
    for offset in range(0, 1_000_000, 1_000):
        table.before_write(rank.path, offset, bytes(1_000))
    assert sum(each.size for each in table.of(rank.path)) == 1_000_000
    for offset in range(0, 500, 2):
        table.before_write(rank.path, offset, b"x")
    assert [each.start for each in table.of(rank.path)] == list(range(300, 500, 2))


def test_a_reader_sees_the_ranges_that_have_grown_or_were_added_since_its_last_look(job):
    (writer,) = job()
    (reader,) = job()
    writer.train()
    table = reader.outputs.logs.appends
    for count in range(1, 600):
        writer.outputs.logs.appends.before_write(writer.path, count + count // 2, b"x")
        if count % 97 < 3:
            with table.locked():
                assert sum(each.size for each in table.of(writer.path)) == count


def test_a_reader_sees_a_slot_that_is_written_after_a_later_one(job, tmp_path):
    (writer,) = job()
    writer.train()
    for offset in (0, 2):
        writer.outputs.logs.appends.before_write(writer.path, offset, b"x")
    (file,) = (tmp_path / "run").glob("appends-*")
    whole = file.read_bytes()
    table = job()[0].outputs.logs.appends
    for content, starts in ((bytes(appends.SLOT.size) + whole[appends.SLOT.size :], [2]), (whole, [0, 2])):
        file.write_bytes(content)
        with table.locked():
            assert [each.start for each in table.of(writer.path)] == starts


def test_a_reader_sees_the_slots_that_another_file_has_reused(job, monkeypatch):
    monkeypatch.setattr(appends, "SLOTS", 10)
    (writer,) = job()
    writer.train()
    table = job()[0].outputs.logs.appends
    for name in ("first", "second"):
        for offset in range(0, 20, 2):
            writer.outputs.logs.appends.before_write(writer.path + name, offset, b"x")
        with table.locked():
            assert len(table.of(writer.path + name)) == 10
    assert table.of(writer.path + "first") == []


def test_a_log_that_is_rotated_during_a_resume_has_its_copy(job, tmp_path):
    (rank,) = job()
    copies = rank.outputs.logs.copies
    add(tmp_path, "step 0")
    with copies.listings.kept():
        assert copies.to_cut(rank.path, 0) == []
        listed = tmp_path.stat().st_ctime_ns
        os.rename(rank.path, f"{rank.path}.1")
        while tmp_path.stat().st_ctime_ns == listed:
            os.utime(tmp_path)
        assert copies.to_cut(rank.path, 0) == [f"{rank.path}.1"]


def test_the_calls_of_a_resume_grow_with_the_number_of_logs_and_no_faster(job, tmp_path):
    def calls_for(count):
        home = tmp_path / str(count)
        (home / "run").mkdir(parents=True)
        paths = [home / f"{number}.txt" for number in range(count)]
        rank = Rank(home, 0, "first", HostMemory.private())
        rank.train()
        for step in range(3):
            snapshot = rank.snapshot()
            for path in paths:
                rank.path = str(path)
                rank.write(f"step {step}")
        rank = Rank(home, 0, "second", HostMemory.private())
        calls = count_calls(lambda: rank.resume(snapshot))
        assert {path.read_text() for path in paths} == {"step 0\nstep 1\n"}
        return calls

    assert calls_for(40) < 4.2 * calls_for(10)


@pytest.fixture
def killed_with_bucket(job, tmp_path, monkeypatch):
    """A job whose run is in object storage has written three lines, and has stored no list of outputs."""
    monkeypatch.setattr(events, "store_at", Mount)
    (rank,) = job()
    rank.train()
    for line in ("step 0", "step 1", "step 2"):
        rank.write(line)
    rank.record.wait_for_uploads()


@pytest.mark.usefixtures("killed_with_bucket")
def test_a_replay_on_the_same_disk_has_each_line_once_although_the_run_is_in_a_bucket(job, tmp_path):
    add(tmp_path, "step 50")
    (rank,) = job()
    rank.resume(None)
    for step in range(4):
        rank.write(f"step {step}")
    rank.outputs.finish(is_last_rank=True)
    rank.record.wait_for_uploads()
    assert lines(tmp_path) == ["step 50", "step 0", "step 1", "step 2", "step 3"]
    assert sorted(os.listdir(tmp_path)) == ["log.txt", "run"]


@pytest.mark.usefixtures("killed_with_bucket")
def test_the_lines_of_a_run_that_was_deleted_from_its_bucket_are_not_the_next_runs(job, tmp_path):
    shutil.rmtree(tmp_path / "run")
    (tmp_path / "run").mkdir()
    for _ in range(2):
        (rank,) = job()
        rank.resume(None)
        rank.write("step 0")
        rank.write("step 1")
        rank.record.wait_for_uploads()
    assert lines(tmp_path) == ["step 0", "step 1", "step 2", "step 0", "step 1"]


@pytest.fixture
def reboot(monkeypatch):
    return lambda: monkeypatch.setattr(appends, "_boot", lambda: 7)


@pytest.mark.parametrize("is_replay", [False, True])
@pytest.mark.parametrize("size", [1, 2])
def test_lines_whose_ranges_were_lost_with_a_host_are_there_once(job, tmp_path, reboot, caplog, size, is_replay):
    snapshots = killed_after_two_more_lines(job, size)
    for line in (*["step 4"] * size, "a note", "step 5"):
        add(tmp_path, line)
    reboot()
    ranks = job(size)
    for rank, snapshot in zip(ranks, snapshots, strict=True):
        rank.resume(None if is_replay else snapshot)
    for step in range(0 if is_replay else 2, 6):
        for rank in ranks:
            rank.write(f"step {step}")
    ranks[0].outputs.finish(is_last_rank=True)
    assert sorted(lines(tmp_path)) == sorted(["a note", *[f"step {step}" for step in range(6)] * size])
    assert (caplog.text, list(tmp_path.glob("log.txt.*"))) == ("", [])


def test_a_line_without_a_range_that_the_run_does_not_write_again_is_kept(job, tmp_path, reboot):
    (snapshot,) = killed_after_two_more_lines(job)
    add(tmp_path, "step 1000")
    reboot()
    (rank,) = job()
    rank.resume(snapshot)
    for step in range(2, 9):
        rank.write(f"step {step}")
    rank.outputs.finish(is_last_rank=True)
    assert [path.read_text() for path in tmp_path.glob("log.txt.before-step-*")] == ["step 1000\n"]


@pytest.mark.parametrize("other_job_begins", [0, 1])
def test_a_table_of_several_jobs_keeps_the_lines_without_a_range(job, tmp_path, reboot, caplog, other_job_begins):
    (rank,) = job()
    rank.train()
    for step in range(2):
        if step == other_job_begins:
            add(tmp_path, "step 50")
        rank.write(f"step {step}")
    snapshot = rank.snapshot()
    add(tmp_path, "step 51")
    reboot()
    job()[0].resume(snapshot)
    assert sorted(lines(tmp_path)) == ["step 0", "step 1", "step 50", "step 51"]
    assert "another job's" in caplog.text


def test_a_log_that_a_power_loss_has_shortened_is_a_loss(job, tmp_path, reboot):
    (rank,) = job()
    rank.train()
    for step in range(3):
        rank.write(f"step {step}")
        add(tmp_path, "a note")
    snapshot = rank.snapshot()
    os.truncate(rank.path, len("step 0\n"))
    reboot()
    job()[0].resume(snapshot)
    assert known_losses()


@pytest.mark.parametrize("size", [1, 2])
def test_a_log_that_the_user_has_deleted_is_no_loss(job, tmp_path, size):
    snapshots = killed_after_two_more_lines(job, size)
    (tmp_path / "log.txt").unlink()
    ranks = job(size)
    for rank in ranks:
        rank.write("begins")
    for rank, snapshot in zip(ranks, snapshots, strict=True):
        rank.resume(snapshot)
    assert not known_losses()


@pytest.mark.parametrize("steps", [1, 3])
def test_a_replay_does_not_keep_the_first_row_as_a_header(job, tmp_path, steps):
    for attempt, end in enumerate((steps, 4)):
        (rank,) = job()
        rank.path = str(tmp_path / "log.tsv")
        if attempt:
            rank.outputs.logs.spare(rank.path)
            rank.resume(None)
        rank.train()
        for step in range(end):
            rank.write(f"loss of step {step}")
    assert (tmp_path / "log.tsv").read_text().splitlines() == [f"loss of step {step}" for step in range(4)]

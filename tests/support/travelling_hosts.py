"""Jobs that send and restore outputs without torch or daemons, each in a directory that stands for a machine."""

import os
import time

import pytest
from msgspec.structs import replace

from seamark._auto.record.events import RunRecord, Wrote
from seamark._auto.sync import arrival, restoring, sending
from seamark._auto.sync.choice import last_step_with_files
from seamark._auto.sync.ledger import Ledger, Mark
from seamark._auto.sync.of_run import knowledge_in
from seamark._auto.sync.order import OutputOrder
from seamark._auto.sync.packing import ParcelPacker
from seamark._auto.sync.parcels import newest_parcels
from seamark._auto.sync.whereabouts import FileWhereabouts
from seamark._objects.mount import Mount
from seamark._worker.host.host_memory import HostMemory
from support.standalone import wait_for


class TravellingHost:
    """A job on a machine whose working directory is ``home``. It trains from its creation on."""

    def __init__(self, run, home, moved=None, **order):
        self.run = run
        self.home = home
        home.mkdir(parents=True, exist_ok=True)
        run.mkdir(parents=True, exist_ok=True)
        self.memory = HostMemory.private()
        self.ledger = Ledger(self.memory, 1)
        self.sender = sending.Sender(self.memory)
        self.packer = ParcelPacker(self.memory)
        roots = {".": str(home), **(moved or {})}
        self.record = RunRecord(roots, "", self.memory, "record")
        self.record.places.append(str(run))
        self.order = OutputOrder(str(run), str(home), "record", roots, states=[f"{run}/loop-1"])
        self.order = replace(self.order, **{"seed": "own", "keeper": os.getpid(), "copies_all": True, **order})
        self.record.job = f"job {self.order.job_checksum or self.memory.id}"
        earlier = self.record.read()
        knowledge = knowledge_in(earlier, self.record)
        self.whereabouts = FileWhereabouts(self.record, earlier, self.order, self.order.host, None)
        self.tails = []
        order = self.order
        self.arrival = arrival.Arrival(
            self.ledger,
            str(run),
            str(home),
            knowledge,
            order.included,
            self.tails.extend,
            order.job_checksum,
            moved=moved,
        )
        self.begin_training()

    def begin_training(self):
        """Makes all that the test has written so far older than the training."""
        began = time.time() + 0.05
        wait_for("the clock", lambda: time.time() > began + 0.02)
        self.ledger._times.free()
        self.ledger.mark(Mark(0, trains=True, at=began, updated_at=began))

    def drop(self, name, data=b"data"):
        """Writes a file that the job is not seen to write."""
        path = self.home / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
        return path

    def write(self, name, data=b"data", *, stage=1, kind="binary"):
        """Writes a file as the script would."""
        is_new = not (self.home / name).exists()
        path = self.drop(name, data)
        self.record.add(Wrote(self.record.portable(str(path)), kind, stage, is_new))
        if stage:
            self.ledger.write_log.add("wrote", str(path))
        return path

    def append(self, name, data):
        path = self.home / name
        self.record.add(Wrote(self.record.portable(str(path)), "text", 1, not path.exists()))
        self.ledger.write_log.add("appended", str(path))
        with path.open("ab") as file:
            file.write(data)
        return path

    def make(self, name, *, stage=0):
        """Makes a folder as the script would."""
        path = self.home / name
        path.mkdir()
        self.record.add(Wrote(self.record.portable(str(path)), "directory", stage, is_new=True))
        return path

    def save_state(self, step):
        (self.run / "loop-1").mkdir(exist_ok=True)
        for ending in ("pt", "done"):
            (self.run / f"loop-1/step_{step:08d}.{ending}").touch()

    def drop_state(self, step):
        for file in self.run.glob(f"loop-1/step_{step:08d}.*"):
            file.unlink()

    def checkpoint(self, step, **how):
        warnings = self.sender.send(self.order, step, **how)
        self.save_state(step)
        return warnings

    def copy(self, step):
        """Returns the parcel that the next host gets with the snapshot of ``step``."""
        [parcel] = newest_parcels([self.packer.pack(self.order, step).encode()]).values()
        return parcel

    def arrive(self, named=(), parcels=()):
        """Restores the outputs, and returns the last step from which this machine can resume; None if any."""
        self.arrival.restore(self.order.states, named, self.whereabouts, lambda: parcels)
        return last_step_with_files(self.ledger.restored().limit, 0)

    def resume(self, step, logs=None, named=(), parcels=()):
        limit = self.arrive(named, parcels)
        assert limit is None or step <= limit
        self.arrival.lift_limit()
        self.arrival.resume((0, step), logs or {}, lambda path, size, _: os.truncate(path, size))
        return self

    def files(self):
        return {str(path.relative_to(self.home)): path.read_bytes() for path in self.home.rglob("*") if path.is_file()}


@pytest.fixture
def machine(tmp_path, told):
    """Starts a job of one run on the machine with the given name."""
    made = []

    def make(name, **order):
        made.append(TravellingHost(tmp_path / "saves/_seamark-1", tmp_path / name, **order))
        return made[-1]

    yield make
    for each in made:
        os.close(each.ledger.descriptor)


@pytest.fixture
def told(monkeypatch):
    """What the user is told at a restore."""
    texts = []
    for module in (arrival, restoring):
        monkeypatch.setattr(module, "tell_user", lambda text, *_: texts.append(text))
    monkeypatch.setattr(sending, "PAUSE", 0)
    return texts


@pytest.fixture
def sent(monkeypatch):
    """The key and the size of each object that is written. ``sent.then`` is called after each."""
    original, puts = Mount.begin_put, type("Puts", (list,), {"then": staticmethod(lambda key: None)})()

    def put(store, key, pieces, **named):
        puts.append((key, sum(map(len, pieces))))
        puts.then(key)
        return original(store, key, pieces, **named)

    monkeypatch.setattr(Mount, "begin_put", put)
    return puts

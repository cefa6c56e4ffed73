"""A job of two ranks on the nodes a and b, as a copy of the database has it, and as its agents tell it."""

from __future__ import annotations

from msgspec.structs import replace

from seamark._protocol.messages import Roster, Slot, StoreAddress
from seamarkd.coordinator.model.jobs.parts import State
from seamarkd.coordinator.model.jobs.record import JobRecord
from support.job_specs import job_spec

SPEC = job_spec(nproc_per_node=1, min_nodes=2, max_nodes=2, env={"TOKEN": "secret"})
SLOTS = [Slot("job/0", 0, 0, "a", 0), Slot("job/1", 1, 0, "b", 1)]
STORE = StoreAddress("127.0.0.1", 20002, "s0")


def roster(*present: str, **changes: object) -> Roster:
    """What a node tells."""
    told = Roster(
        request=0,
        job="job",
        generation=0,
        policy="replace",
        min_members=2,
        slots=SLOTS,
        store=STORE,
        master_addr="127.0.0.1",
        master_port=20000,
        base_iteration=7,
        join_timeout=30.0,
        start_timeout=120.0,
        allowance=1,
        spec=SPEC,
        running=True,
        submission="first",
        store_node="a",
        present=list(present),
    )
    return replace(told, **changes)


def record(state: State = "RUNNING", **changes: object) -> JobRecord:
    """What the copy has."""
    kept = JobRecord(SPEC, state, 0, 3, 1, 0, "", SLOTS, STORE, "127.0.0.1", 20000, [], submission="first")
    return replace(kept, **{"store_node": "a", "unconfirmed": True} | changes)

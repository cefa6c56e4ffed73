"""A suite that several users share: whose jobs run on whose nodes, and how many slots there are for all."""

from __future__ import annotations

from msgspec.structs import replace

from seamark._protocol.messages import (
    CompleteShard,
    FollowJob,
    InjectFailure,
    JobStatus,
    Message,
    NodeHello,
    PrepareJob,
    Refused,
    StopJob,
    SubmitJob,
)
from seamarkd.common.effects import Send
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.model.jobs.record import record, restored
from seamarkd.runtime.guest_users import Guests
from support.coordinator_bench import spec

ALICE, BOB = "user-1001", "user-1002"


def suite(*users: str) -> Coordinator:
    """A coordinator with a node of 4 slots for each of these users; the suite's own is empty."""
    core = Coordinator(1)
    for user in users:
        core.handle(0.0, user.encode(), NodeHello(user or "gpu1", "i", "tcp://h:1", 4), user)
    return core


def submit(core: Coordinator, name: str, user: str, **changes: object) -> tuple[Message, list[bytes]]:
    """The answer, and the nodes that were asked to run the job."""
    wanted = replace(spec(**changes), name=name)
    effects = core.handle(0.0, b"person", SubmitJob(1, wanted, name + user), user)
    sent = [effect for effect in effects if isinstance(effect, Send)]
    (answer,) = (effect.message for effect in sent if isinstance(effect.message, JobStatus | Refused))
    return answer, [effect.to for effect in sent if isinstance(effect.message, PrepareJob)]


def test_a_job_runs_on_its_users_node() -> None:
    core = suite(ALICE, "", BOB)
    assert submit(core, "a", BOB)[1] == [BOB.encode()]
    assert submit(core, "b", "")[1] == [b""]


def test_the_nodes_of_all_users_have_the_slots_of_the_host_together() -> None:
    core = suite("", ALICE, BOB)
    assert submit(core, "a", ALICE, nproc_per_node=3)[1]
    assert submit(core, "b", BOB, nproc_per_node=1)[1]
    assert submit(core, "c", BOB, nproc_per_node=1)[1] == []


def test_the_job_of_another_user_waits_for_its_turn() -> None:
    core = suite("", ALICE, BOB)
    assert submit(core, "a", ALICE, nproc_per_node=3)[1]
    assert submit(core, "b", ALICE, nproc_per_node=2)[1] == []
    assert submit(core, "c", BOB, nproc_per_node=1)[1] == []
    assert core.jobs["c"].texts.sentence == "waits in the queue behind b"


def test_a_job_that_could_never_run_is_refused_with_the_cure() -> None:
    core = suite("", ALICE)
    for user, changes, cure in ((BOB, {}, "seamark up"), (ALICE, {"min_nodes": 2, "max_nodes": 2}, "--nnodes 1")):
        answer, _ = submit(core, "a", user, **changes)
        assert isinstance(answer, Refused)
        assert cure in answer.reason


def test_a_job_whose_user_has_no_agent_says_how_to_start_one() -> None:
    core = suite("", ALICE, BOB)
    submit(core, "large", BOB, nproc_per_node=4)
    submit(core, "a", ALICE, nproc_per_node=4)
    assert core.jobs["a"].texts.sentence.endswith(
        f"free now: 0 on {ALICE}; lacks 4 slots on {ALICE}, used by large (4)"
    )
    core.handle(100.0, BOB.encode(), NodeHello(BOB, "i", "tcp://h:1", 4), BOB)
    core.tick(100.0)
    assert core.jobs["a"].texts.sentence == "waits for its user's agent: seamark up starts it"


def test_a_job_name_stays_with_its_first_user_after_a_restart() -> None:
    core = suite("", ALICE, BOB)
    submit(core, "a", ALICE)
    core.jobs["a"] = restored(0.0, record(core.jobs["a"]), [])
    core.handle(0.0, b"person", StopJob(1, "a", "x"))
    for user in (BOB, ""):
        answer, _ = submit(core, "a", user)
        assert isinstance(answer, Refused)
        assert "another user has a job named a" in answer.reason


def test_a_guest_can_command_only_their_own_jobs(monkeypatch) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)  # The user who runs the tests may have the number of Alice.
    core, guests = suite("", ALICE, BOB), Guests(100)
    submit(core, "a", ALICE)
    submit(core, "own", "")
    orders = [StopJob(1, "{}", "x"), FollowJob(1, "{}"), CompleteShard(1, "{}", "{}/0", "i#1", "data", 0, 1)]
    for order in orders:
        for job, taken in (("a", True), ("own", False)):
            refused = guests.refusal("coordinator", "localhost:1001:1001:7", replace(order, job=job), core.foreign)
            assert (refused is None) is taken, (order, job)
    drill = InjectFailure(1, "a", "ranks", "a/0")
    assert guests.refusal("lighthouse", "", drill, lambda node, message: True), "whoever is not known has no rights"

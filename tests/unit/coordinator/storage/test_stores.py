"""SQLite and PostgreSQL store the same, and return it after a restart."""

from __future__ import annotations

import os

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import REPLACED, Dataset, ShardAnswer
from seamarkd.coordinator.commit_queue import merge_changes
from seamarkd.coordinator.model.effects import DeleteJob, Persist
from seamarkd.coordinator.model.failures.incidents import KEPT
from seamarkd.coordinator.model.nodes.node_states import NodeRecord
from seamarkd.coordinator.shards.ledger import ShardRow, ShardState
from seamarkd.coordinator.shards.records import SavedAnswer, ShardChanges
from seamarkd.coordinator.shards.resume import reopened
from seamarkd.errors import DatabaseFileError
from support.coordinator_stores import OpenStore
from support.stored_records import DATASET, decision, incident, record, row, rows


def test_a_job_is_stored_whose_environment_and_paths_are_not_utf8(open_store: OpenStore) -> None:
    text = os.fsdecode(b"Orl\xe9ans")
    wanted = record()
    wanted = replace(wanted, spec=replace(wanted.spec, env={"CITY": text}, cwd=f"/{text}"))
    with open_store() as store:
        store.commit([Persist(wanted, (incident(1),))])
    with open_store() as store:
        assert store.jobs() == [wanted]


def test_only_the_latest_incidents_are_read(open_store: OpenStore) -> None:
    with open_store() as store:
        store.commit([Persist(record(), tuple(incident(number) for number in range(1, KEPT + 4)))])
        assert [incident.number for incident in store.incidents("job")] == list(range(4, KEPT + 4))


def test_a_new_job_of_a_name_does_not_inherit_incidents(open_store: OpenStore) -> None:
    with open_store() as store:
        store.commit([Persist(record(), (incident(1),))])
        store.commit([Persist(record(), (), fresh=True)])
        assert store.incidents("job") == []


def test_an_incident_keeps_its_outcome(open_store: OpenStore) -> None:
    decided = replace(incident(1), outcome=REPLACED)
    with open_store() as store:
        store.commit([Persist(record(), (decided,))])
        assert [each.outcome for each in store.incidents("job")] == [REPLACED]


def test_every_start_is_a_new_epoch(open_store: OpenStore) -> None:
    epochs = []
    for _ in range(3):
        with open_store() as store:
            epochs.append(store.epoch)
    assert epochs == [1, 2, 3]


def test_a_deleted_job_leaves_no_record_and_no_incidents(open_store: OpenStore) -> None:
    with open_store() as store:
        store.commit([Persist(record(), (incident(1),)), DeleteJob("job")])
        assert (store.jobs(), store.incidents("job")) == ([], [])


def test_shards_and_answers_survive_a_restart(open_store: OpenStore) -> None:
    answer = ShardAnswer(3, "job", "i5#d/0", "recorded")
    replies = ShardChanges("job", {}, {}, {"i5#d/0": SavedAnswer("i5#d/0", 3, answer)}, {})
    leased, done = row(1, ShardState.LEASED, 5), row(0, ShardState.DONE, 4)
    failed = row(2, ShardState.FAILED, 6, account=b'{"attempts":4}')
    with open_store() as store:
        store.commit([Persist(record(), ())], [DATASET, rows(leased, done, failed), replies])
    with open_store() as store:
        saved = store.shards("job")
        (dataset,) = saved.datasets
        assert (dataset.number, dataset.spec, dataset.done) == (7, Dataset("d", 100, 10), [(0, 4)])
        assert [(saved_row.shard, saved_row.state, saved_row.consumer) for saved_row in dataset.rows] == [
            (1, 1, "i5#d/0"),
            (2, 4, ""),
        ]
        assert saved.answers == [SavedAnswer("i5#d/0", 3, answer)]
        entries = store.page(7, 1, 1)
        assert [(entry.shard, entry.state, entry.lease_id) for entry in entries] == [(1, "LEASED", 5)]
        (ended,) = store.page(7, 1, 1, living=False)
        assert (ended.state, ended.lease_id) == ("PENDING", 5), "a job that has ended has no leases"


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (row(0, ShardState.DONE, 4), row(0, ShardState.DONE, 5)),
        (row(0, ShardState.QUARANTINED, 4), row(0, ShardState.PENDING, 4)),
        (row(0, ShardState.LEASED, 9), row(0, ShardState.DONE, 8)),
    ],
)
def test_a_commit_that_would_replace_a_final_state_or_a_newer_lease_writes_nothing(
    open_store: OpenStore, first: ShardRow, second: ShardRow
) -> None:
    with open_store() as store:
        store.commit([Persist(record(), ())], [DATASET, rows(first)])
        with pytest.raises(DatabaseFileError, match="newer state of a shard"):
            store.commit([Persist(record("FAILED"), ())], [rows(second, row(1, ShardState.LEASED, 10))])
        # Nothing of that batch was written.
        assert store.jobs() == [record()]
        assert [entry.shard for entry in store.page(7, 0, 10)] == [0]


def test_a_commit_whose_answer_was_lost_can_be_repeated_with_later_changes(open_store: OpenStore) -> None:
    reply = SavedAnswer("i5#d/0", 3, ShardAnswer(3, "job", "i5#d/0", "recorded"))
    changes = [
        Persist(record(), (incident(1),), fresh=True),
        DATASET,
        rows(row(0, ShardState.DONE, 4, account=b"{}"), row(1, ShardState.LEASED, 5), row(2, ShardState.FAILED, 6)),
        ShardChanges("job", {}, {}, {"i5#d/0": reply, "gone": None}, {1: decision(1, "d")}),
    ]
    with open_store() as store:
        store.commit(*merge_changes(changes))
        before = store.jobs(), store.incidents("job"), store.shards("job")
        store.commit(*merge_changes(changes))
        assert (store.jobs(), store.incidents("job"), store.shards("job")) == before
        store.commit(*merge_changes([*changes, rows(row(1, ShardState.DONE, 5))]))
        assert [entry.state for entry in store.page(7, 0, 10)] == ["DONE", "DONE", "FAILED"]


def test_names_may_have_any_character(open_store: OpenStore) -> None:
    name = "\\0 \0 ' %s \\ \\\\0 ü"
    changed = replace(row(0, ShardState.LEASED, 4), consumer=name, member=name, node=name, digest=name)
    reply = SavedAnswer(name, 3, ShardAnswer(3, "job", name, "recorded"))
    with open_store() as store:
        store.commit([Persist(record(), ())], [DATASET, rows(changed), ShardChanges("job", {}, {}, {name: reply}, {})])
        saved = store.shards("job")
        assert (saved.datasets[0].rows, saved.answers) == ([changed], [reply])
        store.commit([], [ShardChanges("job", {}, {}, {name: None}, {})])
        assert store.shards("job").answers == []


def test_deleting_the_answer_to_a_consumer_leaves_that_of_another_job(open_store: OpenStore) -> None:
    reply = SavedAnswer("i5#d/0", 3, ShardAnswer(3, "job", "i5#d/0", "recorded"))
    with open_store() as store:
        store.commit([], [ShardChanges(job, answers={reply.consumer: reply}) for job in ("job", "other")])
        store.commit([], [ShardChanges("job", answers={reply.consumer: None})])
        assert (store.shards("job").answers, store.shards("other").answers) == ([], [reply])


def test_the_states_of_nodes_survive_a_restart(open_store: OpenStore) -> None:
    lost = NodeRecord("lost", "sends no heartbeat", 1_000.0, 8, {20_000: 2})
    with open_store() as store:
        assert store.nodes() == {}
        store.save_nodes({"a": replace(lost, state="up"), "b": lost})
        store.save_nodes({"a": lost, "b": None, "unknown": None})
    with open_store() as store:
        assert store.nodes() == {"a": lost}


def test_a_new_job_of_a_name_inherits_no_shards(open_store: OpenStore) -> None:
    with open_store() as store:
        store.commit([Persist(record(), ())], [DATASET, rows(row(0, ShardState.DONE, 4))])
        store.commit(*merge_changes([rows(row(1, ShardState.LEASED, 5)), Persist(record(), (), fresh=True)]))
        assert store.datasets("job") == []
        assert store.page(7, 0, 10) == []


def test_a_resumed_run_keeps_only_the_data_sets_that_it_resumes_and_their_decisions(open_store: OpenStore) -> None:
    found = [row(0, ShardState.DONE, 5), row(1, ShardState.FAILED, 6), row(2, ShardState.LEASED, 7)]
    decisions = {number: decision(number, f"set{number}") for number in (1, 2)}
    first = ShardChanges(
        "job",
        {7: Dataset("set1", 4, 1), 8: Dataset("set2", 1, 1)},
        {(7, saved_row.shard): saved_row for saved_row in found} | {(8, 0): row(0, ShardState.DONE, 5)},
        {},
        decisions,
    )
    with open_store() as store:
        store.commit([Persist(record(), ())], [first])
        store.commit([Persist(replace(record("FAILED"), inputs={"set1": "v1"}), (incident(1),))])
    with open_store() as store:
        earlier = store.previous_run("job")
        assert earlier is not None
        assert (earlier.state, earlier.inputs) == ("FAILED", {"set1": "v1"})
        kept = reopened(earlier.datasets[0])
        store.commit([Persist(record(), (), fresh=True, kept=(kept,))])
        assert store.incidents("job") == []
        saved = store.shards("job")
        assert saved.decisions == [decisions[1]]
        assert [dataset.number for dataset in saved.datasets] == [7]
        assert saved.datasets[0].done == [(0, 5)]
        assert [saved_row.state for saved_row in saved.datasets[0].rows] == [ShardState.PENDING] * 2
        again = ShardChanges("job", {}, {(7, 1): row(1, ShardState.LEASED, 9)}, {}, {})
        store.commit([], [again])
        store.commit([], [ShardChanges("job", {}, {}, {}, {}, dropped=[7])])
        assert store.datasets("job") == []

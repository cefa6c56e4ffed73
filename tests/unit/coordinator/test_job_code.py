"""What the user hears about source files that change, or that differ between hosts."""

from __future__ import annotations

from typing import Any

from seamark._protocol.messages import JobCode
from seamarkd.coordinator.model.jobs.code import MOST_FILE_NOTES
from support.coordinator_bench import Bench


def report(bench: Bench, node: str, **fields: Any) -> None:
    bench.send(JobCode("job", node, bench.job.generation, **fields), node.encode())


def begun(nodes: int) -> Bench:
    bench = Bench(nodes, min_nodes=nodes, max_nodes=nodes)
    bench.run()
    return bench


def test_a_report_about_another_generation_or_from_another_node_changes_nothing() -> None:
    bench = begun(1)
    bench.send(JobCode("job", "n0", 7, changed=["train.py"]))
    bench.send(JobCode("job", "n9", 0, changed=["train.py"]))
    assert bench.job.texts.notes == []


def test_a_file_that_differs_between_hosts_is_named_once_with_the_hosts() -> None:
    bench = begun(3)
    report(bench, "n1", sources={"train.py": "1", "model.py": "1", "only_here.py": "1"})
    report(bench, "n0", sources={"train.py": "1", "model.py": "2"})
    report(bench, "n2", sources={"train.py": "1", "model.py": "3"})
    (note,) = bench.job.texts.notes
    assert note.startswith("not the same on the hosts n0 and n1: model.py. ")


def test_many_edits_leave_room_for_other_notes() -> None:
    bench = begun(1)
    for count in range(1, 60):
        report(bench, "n0", changed=[f"{number:02}.py" for number in range(count)])
    assert len(bench.job.texts.notes) == MOST_FILE_NOTES
    assert bench.job.texts.notes[1].startswith("changed since the job began: 01.py. ")

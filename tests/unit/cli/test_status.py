"""What ``seamark status`` prints, as tables and as JSON."""

from __future__ import annotations

import io
import json

from msgspec.structs import replace
from rich.console import Console

from seamark._protocol.messages import (
    RANKS,
    JobDetails,
    NodeStatus,
    Note,
    Slowness,
)
from seamarkd.cli.show.status import as_data, unfolded, without_clocks
from seamarkd.cli.show.status_tables import draw
from seamarkd.views.status import assess, without_suite
from support.events import replica_lost
from support.statuses import coordinator, drawn, job, lighthouse, member, replicas


def test_faults_and_times_are_shown_if_the_coordinator_knows_them() -> None:
    assert "failures" not in drawn(coordinator(), lighthouse())
    known = replace(coordinator(), nodes=[NodeStatus("n", 8, 2, software="seamark 1", state="up", since=9.0, faults=4)])
    (head, row) = [line for line in drawn(known, lighthouse()).splitlines() if line.startswith("n")]
    assert head.split() == ["node", "slots", "used", "last", "beat", "failures", "since", "state"]
    assert row.split()[4] == "4"


def test_without_a_suite_the_standalone_jobs_are_shown() -> None:
    well, ill = (coordinator(job("a")), lighthouse()), (coordinator(job("b", alive=1)), lighthouse())
    assert without_suite({"a": well}).code == 0
    report = without_suite({"a": well, "b": ill})
    assert (report.code, report.problems) == (1, ["b: job b runs with 1 of 2 ranks: fine"])
    out = io.StringIO()
    Console(file=out, width=200).print(draw(report))
    assert [line for line in out.getvalue().splitlines() if line.startswith(("no cluster", "standalone"))] == [
        "no cluster runs on this host",
        "standalone job a",
        "standalone job b",
    ]
    assert "unreachable" not in out.getvalue()
    found = json.loads(json.dumps(as_data("none", "none", report)))["standalone"]
    assert {name: data["code"] for name, data in found.items()} == {"a": 0, "b": 1}


def test_a_command_that_starts_its_own_ranks_is_not_counted_as_a_rank() -> None:
    script = job(alive=1)
    command = replace(script, is_command=True)
    of_script, of_command = (drawn(coordinator(one, members=[member(0)]), lighthouse()) for one in (script, command))
    assert ("1/2 nodes" in of_command, "commands of j" in of_command, "ranks of j" in of_command) == (True, True, False)
    assert ("1/2 nodes" in of_script, "commands of j" in of_script, "ranks of j" in of_script) == (False, False, True)
    assert assess(coordinator(command), lighthouse()).problems == ["job j runs with 1 of 2 nodes: fine"]


def test_a_running_job_shows_what_its_quorum_waits_for() -> None:
    waiting = {"j": "waits for rank 3"}
    assert "waits for rank 3" in drawn(coordinator(job()), lighthouse(waiting=waiting))
    assert "waits for rank 3" not in drawn(coordinator(job(state="SUCCEEDED")), lighthouse(waiting=waiting))


def test_replica_groups_are_shown_with_their_quorum_and_the_failed_ones_first() -> None:
    text = drawn(coordinator(), lighthouse(replicas(replica_lost()), replicas(replica_lost(), group=RANKS)))
    assert text.count("replicas of j: waits for 1 more replica") == 1
    rows = [line.split() for line in text.splitlines() if line.startswith("r") and line[1].isdecimal()]
    assert rows == [
        ["r7", "lost", "heartbeat", "timeout"],
        ["r0", "0.3", "s", "none", "yet", "alive"],
        ["r1", "0.3", "s", "0", "joined"],
    ]
    assert "left  " in drawn(coordinator(), lighthouse(replicas(replica_lost("left"))))
    assert "and 6 more" in drawn(coordinator(), lighthouse(replicas(replica_lost(), count=25)))


def test_the_json_output_has_the_keys_that_the_message_does_not_repeat() -> None:
    slow = replace(job(), slowness=Slowness(2.0, 0.0, 1.0), last_lines=[Note("step 7 is saved")])
    answers = (replace(coordinator(slow), details={"j": JobDetails()}), lighthouse())
    data = as_data(*answers, assess(*answers))["coordinator"]
    assert data["jobs"][0]["saved"] == "step 7 is saved"
    assert data["details"]["j"]["slowness"] == data["jobs"][0]["slowness"] is not None


def test_replica_groups_are_in_the_json_output() -> None:
    answers = (coordinator(), lighthouse(replicas(replica_lost())))
    (group,) = as_data(*answers, assess(*answers))["lighthouse"]["groups"]
    assert [member["member"] for member in group["members"]] == ["r0", "r1"]
    assert group["failures"][0]["failure"]["cause"]["kind"] == "heartbeat"


def test_markup_and_control_characters_of_a_job_are_printed_as_text() -> None:
    text = drawn(coordinator(job(sentence="[red]x[/] \x1b[2J \udc80 \n[/oops]")), lighthouse())
    assert r"[red]x[/] \x1b[2J \udc80 \n[/oops]" in text


def test_an_address_without_keys_on_the_network_gives_a_warning() -> None:
    assert "tcp://*:29710 is open to the network" in drawn(coordinator(), lighthouse(), exposed=["tcp://*:29710"])


def test_refused_messages_are_reported_for_each_daemon() -> None:
    counts = {"unknown_key": 3, "other_node": 1, "fields": 2, "send:No route to host": 9}
    with_agent = replace(coordinator(), nodes=[NodeStatus("n", 8, 2, "", {"not_allowed": 4})], dropped={"header": 1})
    text = drawn(with_agent, replace(lighthouse(), dropped=counts))
    refused = "1 messages in the name of another node, 3 connections with an unknown key"
    for said in (
        f"the lighthouse refused peers, the last one 0.0 s ago: {refused}; its log names them",
        "the lighthouse dropped invalid messages, the last one 0.0 s ago: 2 fields",
        "the coordinator dropped invalid messages, the last one 0.0 s ago: 1 header",
        "the agent of node n refused peers, the last one 0.0 s ago: 4 messages that their sender may not send",
    ):
        assert said in text
    assert "No route" not in text, "a peer that is gone is not a fault"
    assert assess(with_agent, lighthouse()).code == 0


def test_watch_ignores_fields_that_change_with_time_alone() -> None:
    def seen(age: float, alive: int) -> object:
        return without_clocks(as_data(coordinator(job(alive=alive)), lighthouse(age=age), assess("", "")))

    assert seen(0.1, 2) == seen(0.2, 2)
    assert seen(0.1, 2) != seen(0.1, 1)


def test_without_a_terminal_each_row_is_one_line() -> None:
    long = "waits for slots " * 30 + "on n"
    report = assess(coordinator(job("one", sentence=long), job("two")), lighthouse())
    lines = unfolded(Console(file=io.StringIO(), width=80), draw(report)).splitlines()
    (row,) = (line for line in lines if line.startswith("one "))
    assert row.endswith(long)
    assert all(line == line.rstrip() for line in lines)

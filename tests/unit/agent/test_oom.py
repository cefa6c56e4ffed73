"""The counter of the kernel's OOM kills, for both versions of cgroups."""

from __future__ import annotations

from pathlib import Path

import pytest

from seamark._base.oom_kills import OomKills, own_counter


def test_the_oom_counter_of_cgroup_v2_counts_each_new_kill_once(tmp_path: Path) -> None:
    file = tmp_path / "system.slice/seamark.service/memory.events"
    file.parent.mkdir(parents=True)
    file.write_text("low 0\noom 1\noom_kill 1\noom_group_kill 0\n")
    found = own_counter("0::/system.slice/seamark.service\n", tmp_path)
    assert found == file
    counter = OomKills(found)
    assert not counter.rose(), "earlier kills don't count"
    file.write_text("oom_kill 2\n")
    assert counter.rose()
    assert not counter.rose(), "each kill counts once"


def test_the_oom_counter_of_cgroup_v1_is_found_in_the_memory_hierarchy(tmp_path: Path) -> None:
    file = tmp_path / "memory/job_7/memory.oom_control"
    file.parent.mkdir(parents=True)
    file.write_text("oom_kill_disable 0\nunder_oom 0\noom_kill 4\n")
    cgroup = "5:cpu,cpuacct:/job_7\n4:memory:/job_7\n1:name=systemd:/x\n"
    assert own_counter(cgroup, tmp_path) == file


def test_without_a_counter_no_kill_is_reported(tmp_path: Path) -> None:
    assert own_counter("0::/\n", tmp_path) is None
    assert not OomKills(None).rose()
    assert not OomKills(tmp_path / "gone").rose()


@pytest.mark.parametrize(
    ("all_live", "is_blamed"),
    [([True], True), ([True, True], False), ([True, False, False], True), ([False, False, True], False)],
)
def test_a_kill_that_all_workers_have_survived_is_not_blamed(all_live, is_blamed, tmp_path):
    file = tmp_path / "memory.events"
    file.write_text("oom_kill 0\n")
    counter = OomKills(file)
    file.write_text("oom_kill 1\n")
    for answer in all_live:
        counter.look(lambda answer=answer: answer)
    assert counter.rose() == is_blamed

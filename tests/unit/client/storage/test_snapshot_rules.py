"""Who keeps which tensor, how much memory snapshots get, and which parts a saved state has."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from seamark._base.free_memory import free_bytes
from seamark._state.checksums import content_of, content_of_sums, row_sums
from seamark._state.layout import SMALL, Fingerprint, check_divisible, layout_of
from seamark._state.schema import Content
from seamark._storage.memory.sharing import (
    Comparison,
    RankHost,
    TensorKey,
    added,
    balance,
    receivers,
    roles_of,
    transfers_for,
)
from seamark.inprocess.exceptions import RestartAbort

KEYS = [TensorKey("model", number, 1 << 20) for number in range(40)]
TWO_HOSTS = [RankHost("a", "1"), RankHost("a", "1"), RankHost("b", "2"), RankHost("b", "2")]


def roles(values):
    checksums = [dict.fromkeys(KEYS, value) for value in values]
    return roles_of(checksums, TWO_HOSTS)


def test_equal_tensors_are_kept_once_on_each_host_and_are_not_sent() -> None:
    found = roles([7, 7, 7, 7])
    assert all(found[0][key].stores != found[1][key].stores for key in KEYS)
    assert all(10 < sum(role.stores for role in of_rank.values()) < 30 for of_rank in found), "all ranks help"
    assert not any(role.mirrors for of_rank in found for role in of_rank.values())


def test_what_only_one_host_has_is_sent_once() -> None:
    found = roles([1, 1, 2, 3])
    assert [sum(found[rank][key].mirrors for rank in range(4)) for key in KEYS] == [3] * len(KEYS)


@pytest.mark.parametrize(("now", "is_equal"), [([8, 8, 8, 9], True), ([8, 9, 8, 9], False), ([9, 8, 8, 9], False)])
def test_the_vote_shows_whether_shared_tensors_are_still_equal(now, is_equal) -> None:
    found = roles([7, 7, 7, 1])
    total = sum(balance(rank, found[rank], dict.fromkeys(KEYS, 5) | {KEYS[3]: now[rank]}) for rank in range(4))
    assert (total % 2**64 == 0) == is_equal


def shown_by_sums(checksums, shards):
    comparisons = [Comparison(rank, own, shards, TWO_HOSTS) for rank, own in enumerate(checksums)]
    sums = added([each.terms() for each in comparisons])
    return [each.roles(sums) for each in comparisons]


@pytest.mark.parametrize(
    ("values", "shards"),
    [([7, 7, 7, 7], [0, 0, 0, 0]), ([7, 7, 7, 7], [0, 1, 2, 3]), ([7, 8, 7, 8], [0, 1, 0, 1]), (range(4), range(4))],
    ids=["DDP", "a buffer under FSDP", "HSDP", "FSDP"],
)
def test_sums_give_the_same_roles_as_all_checksums(values, shards) -> None:
    assert shown_by_sums([dict.fromkeys(KEYS, value) for value in values], [*zip(shards)]) == roles(values)


@pytest.mark.parametrize("values", [[7, 7, 7, 8], [8, 7, 7, 7], [7, 8, 7, 8], [7, 7, 7, None], [None, 7, 7, 7]])
def test_sums_leave_out_a_tensor_that_differs_or_is_missing_within_a_shard(values) -> None:
    checksums = [{KEYS[0]: 1} | ({KEYS[1]: value} if value else {}) for value in values]
    assert [list(own) for own in shown_by_sums(checksums, [()] * 4)] == [KEYS[:1]] * 4


def test_copies_go_to_the_next_host() -> None:
    assert receivers(["a", "a", "b", "b"]) == [2, 3, 0, 1]
    assert receivers(["a", "a", "b", "c"]) == [2, 2, 3, 0]
    assert receivers(["a", "a"]) == []


def test_a_new_host_gets_each_tensor_once_and_its_ranks_take_turns() -> None:
    missing = [[], [], [*"abcd"], [*"abcd", "own"]]
    transfers = transfers_for(missing, [{*"abcd"}, {*"abcd", "own"}, set(), set()], owners=[0, 0, 2, 2])
    assert transfers == {(0, 2): ["a", "c"], (1, 3): ["b", "d", "own"]}


def test_ranks_that_share_no_memory_each_get_what_they_miss() -> None:
    assert transfers_for([[], ["a"], ["a"]], [{"a"}, set(), set()], owners=[0, 1, 2]) == {(0, 1): ["a"], (0, 2): ["a"]}
    assert transfers_for([[], ["a"]], [set(), set()], owners=[0, 1]) is None


def test_the_limit_of_a_container_counts_and_its_page_cache_is_free(tmp_path: Path) -> None:
    (tmp_path / "own").write_text("0::/job/step\n")
    (tmp_path / "job/step").mkdir(parents=True)
    (tmp_path / "job/step/memory.max").write_text("max\n")
    for name, text in {"max": "1000", "current": "900", "stat": "active_file 30\ninactive_file 20\nshmem 5"}.items():
        (tmp_path / f"job/memory.{name}").write_text(text)
    assert free_bytes(tmp_path, tmp_path / "own") == 150
    (tmp_path / "job/memory.high").write_text("max\n")
    assert free_bytes(tmp_path, tmp_path / "own") == 150
    (tmp_path / "job/memory.high").write_text("920\n")
    assert free_bytes(tmp_path, tmp_path / "own") == 70


def as_a_gpu_does(tensor):
    return content_of_sums(tensor.nbytes, row_sums(tensor))


@pytest.mark.parametrize("checksum", [content_of, as_a_gpu_does])
def test_tensors_that_a_sum_would_confuse_have_different_checksums(checksum) -> None:
    values = torch.randn(4096, dtype=torch.float64)
    tensors = [values, -values, values.flip(0), values.roll(512), torch.eye(1024), torch.eye(1024).roll(1, 0)]
    assert len({checksum(tensor) for tensor in tensors}) == len(tensors)
    assert checksum(values.view(64, 64).t()) == checksum(values.view(64, 64).t().clone())


def layout(shards, **by_name):
    by_name = {"model offsets": shards, "model": shards, **by_name}
    sizes = {"totals": 10}
    return layout_of(
        shards,
        [
            {name: Fingerprint(sizes.get(name, SMALL + 1), hash(values[rank])) for name, values in by_name.items()}
            for rank in range(len(shards))
        ],
    )


def test_replicas_are_saved_once_with_the_small_objects_of_each_rank() -> None:
    assert layout([()] * 3, totals=[1, 2, 3]) == ([()] * 3, {"totals"}, [])
    assert layout([(0,), (1,)] * 2) == ([(0,), (1,)] * 2, set(), [])


def test_stages_get_parts_of_their_own_and_cannot_be_divided_again() -> None:
    found = layout([(0,), (1,)] * 2, model=[1, 2, 3, 4])
    assert found == ([(0, 0), (1, 1), (0, 2), (1, 3)], set(), ["model"])
    with pytest.raises(RestartAbort) as raised:
        check_divisible(found.differing, 4, 2)
    assert "each had its own model" in raised.value.reason


def test_a_large_object_of_each_rank_is_not_taken_for_a_shard() -> None:
    assert layout([(0,), (1,)], replay=[1, 2]) == ([(0,), (1,)], set(), ["replay"])


@pytest.mark.parametrize(("own_bytes", "parts"), [(SMALL // 2, [(), ()]), (2 * SMALL, [(0,), (1,)])])
def test_an_object_counts_only_with_the_tensors_in_which_it_differs(own_bytes, parts) -> None:
    table = Content(50 * SMALL, 7)
    objects = [
        {"model buffers": Fingerprint(table.size + own_bytes, rank, (table, Content(own_bytes, rank)))}
        for rank in range(2)
    ]
    assert layout_of([(), ()], objects).parts == parts

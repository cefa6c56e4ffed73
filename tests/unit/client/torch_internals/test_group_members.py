"""The rule by which the ranks of a new group know each other."""

from __future__ import annotations

import itertools

import pytest

from seamark._torch.membership import DIGEST_BYTES, Proofs

RANKS = range(3)
CHALLENGES = [bytes([rank]) * DIGEST_BYTES for rank in RANKS]
STRANGER = ("10.0.0.9", 999)


def end(rank: int, peer: int) -> tuple[str, int]:
    return f"10.0.0.{rank}", 40_000 + peer


def sent_by(rank, secret=b"secret", challenges=CHALLENGES, relayed=()) -> list[bytes]:
    peers = (peer for peer in RANKS if peer != rank)
    connections = [(end(rank, peer), STRANGER if peer in relayed else end(peer, rank)) for peer in peers]
    return Proofs(secret, challenges, rank).to_send(connections)


def refusal(rank: int, sent: list[list[bytes]]) -> str:
    return Proofs(b"secret", CHALLENGES, rank).refusal([of_rank[rank] for of_rank in sent])


def test_ranks_with_the_secret_and_direct_connections_accept_each_other() -> None:
    assert [refusal(rank, list(map(sent_by, RANKS))) for rank in RANKS] == [""] * 3


@pytest.mark.parametrize(
    "forged",
    [
        pytest.param(sent_by(1, secret=b"other"), id="another secret"),
        pytest.param(sent_by(1, challenges=[bytes(range(DIGEST_BYTES)), *CHALLENGES[1:]]), id="an earlier check"),
        pytest.param(sent_by(0), id="the rank's own proof"),
        pytest.param(sent_by(2), id="that of another rank"),
        pytest.param(sent_by(1)[::-1], id="that for another rank"),
        pytest.param([bytes(DIGEST_BYTES) + proof[DIGEST_BYTES:] for proof in sent_by(1)], id="another digest"),
    ],
)
def test_a_proof_counts_only_for_its_secret_its_check_and_its_two_ranks(forged: list[bytes]) -> None:
    assert "the place of rank 1 does not have" in refusal(0, [sent_by(0), forged, sent_by(2)])


@pytest.mark.parametrize("pair", list(itertools.combinations(RANKS, 2)))
def test_all_ranks_refuse_a_process_between_two_of_them_only_on_request(pair: tuple[int, int], monkeypatch) -> None:
    sent = [sent_by(rank, relayed=pair if rank in pair else ()) for rank in RANKS]
    assert not any(refusal(rank, sent) for rank in RANKS)
    monkeypatch.setenv("SEAMARK_REFUSE_RELAYS", "1")
    assert all("does not end at another rank" in refusal(rank, sent) for rank in RANKS)


@pytest.mark.parametrize(("secret", "is_refused"), [(b"secret", False), (b"other", True)])
def test_a_rank_that_can_not_see_its_connections_still_needs_the_secret(secret: bytes, is_refused: bool) -> None:
    sent = [sent_by(0), Proofs(secret, CHALLENGES, 1).to_send(None), sent_by(2)]
    assert bool(refusal(0, sent)) == is_refused

"""The rule by which two ranks of a group know each other."""

from __future__ import annotations

import pytest

from seamark._base.proofs import DIGEST_BYTES, Proofs
from seamark._torch.membership import refusal_of

CHALLENGES = [bytes([rank]) * DIGEST_BYTES for rank in range(2)]
STRANGER = ("10.0.0.9", 999)


def end(rank: int) -> tuple[str, int]:
    return f"10.0.0.{rank}", 40_000


def proof(rank, peer, secret=b"secret", challenges=CHALLENGES, *, is_relayed=False) -> bytes:
    return Proofs(secret, challenges, rank, peer).to_send([(end(rank), STRANGER if is_relayed else end(peer))])


def refusal(rank: int, sent: bytes, received: bytes) -> str:
    return refusal_of(Proofs(b"secret", CHALLENGES, rank, 1 - rank), 1 - rank, sent, received)


def test_ranks_with_the_secret_and_a_direct_connection_accept_each_other(monkeypatch) -> None:
    monkeypatch.setenv("SEAMARK_REFUSE_RELAYS", "1")
    assert refusal(0, proof(0, 1), proof(1, 0, challenges=CHALLENGES[::-1])) == ""
    assert refusal(1, proof(1, 0), proof(0, 1)) == ""


@pytest.mark.parametrize(
    "forged",
    [
        pytest.param(proof(1, 0, secret=b"other"), id="another secret"),
        pytest.param(proof(1, 0, challenges=[bytes(range(DIGEST_BYTES)), CHALLENGES[1]]), id="an earlier check"),
        pytest.param(proof(0, 1), id="the rank's own proof"),
        pytest.param(proof(2, 0), id="that of another rank"),
        pytest.param(proof(1, 2), id="that for another rank"),
        pytest.param(bytes(DIGEST_BYTES) + proof(1, 0)[DIGEST_BYTES:], id="another digest"),
    ],
)
def test_a_proof_counts_only_for_its_secret_its_check_and_its_two_ranks(forged: bytes) -> None:
    assert "the place of rank 1 does not have" in refusal(0, proof(0, 1), forged)


def test_both_ranks_refuse_a_process_between_them_only_on_request(monkeypatch) -> None:
    sent = [proof(rank, 1 - rank, is_relayed=True) for rank in range(2)]
    assert not any(refusal(rank, sent[rank], sent[1 - rank]) for rank in range(2))
    monkeypatch.setenv("SEAMARK_REFUSE_RELAYS", "1")
    assert all("does not end at another rank" in refusal(rank, sent[rank], sent[1 - rank]) for rank in range(2))


@pytest.mark.parametrize(("secret", "is_refused"), [(b"secret", False), (b"other", True)])
def test_a_rank_that_can_not_see_its_connections_still_needs_the_secret(secret, is_refused, monkeypatch) -> None:
    monkeypatch.setenv("SEAMARK_REFUSE_RELAYS", "1")
    assert bool(refusal(0, proof(0, 1), Proofs(secret, CHALLENGES, 1, 0).to_send(None))) == is_refused

"""How a rank asks a manager that does not answer."""

from __future__ import annotations

import pytest
import zmq

from seamark._protocol.messages import StateAddressRequest
from seamark._replicas import rank
from seamark._replicas.rank import QuorumTimeout, RankSession


def test_an_unanswered_rank_keeps_looking_for_its_manager_until_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank, "FIRST_CHECK_INTERVAL", 0.01)
    monkeypatch.setattr(rank, "LONGEST_CHECK_INTERVAL", 0.02)
    monkeypatch.setattr(rank, "ANSWER_MARGIN", 0.0)
    looks = []

    def find() -> str:
        looks.append(1)
        return ""

    with zmq.Context() as context:
        session = RankSession(context, "inproc://nobody", lambda _: None, find=find)
        try:
            with pytest.raises(QuorumTimeout, match="inproc://nobody did not answer"):
                session.ask(lambda request: StateAddressRequest(request, 0), 0.5)
        finally:
            session.close()
    assert len(looks) > 8, "a manager may come late"

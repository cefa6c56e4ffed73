"""Which errors leave a trainer without auto-resume."""

import pytest

from seamark._auto.adapters import attaching


@pytest.fixture
def reasons(monkeypatch):
    told = []
    monkeypatch.setattr(attaching, "leave_alone", lambda reason, **_: told.append(reason))
    return told


def test_an_error_of_the_adapter_becomes_a_warning(reasons):
    with attaching.attaching():
        raise RuntimeError("no such hook")
    assert reasons == ["Seamark can't attach to it (RuntimeError: no such hook)"]


def test_the_loss_of_another_rank_is_a_failure_and_leaves_the_run_protected(reasons):
    with pytest.raises(RuntimeError, match="by peer"), attaching.attaching():
        raise RuntimeError("Read error [127.0.0.1]:24993: Connection reset by peer")
    assert reasons == []

"""A difference stays with a run while later jobs resume a state that contains it."""

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import DIFFERS, OTHER_EXPERIMENT, STOPPED_AS_DIFFERENT, ResumeCheck, ResumeVerdict
from seamarkd.cli.job_history import PastJob, inherited_difference
from seamarkd.views.accounts import Accounts


def past(name, continues_from, step, differs_after=0):
    checks = [ResumeCheck(1, 1, 0.0, ResumeVerdict(differs_after, DIFFERS, "it differs"))] if differs_after else []
    return PastJob(
        "r", name, name, "h", 0.0, 0.0, "", False, False, [], {}, Accounts(0.0), checks, continues_from, step
    )


DIFFERED = past("a", 0, 90, differs_after=40)


@pytest.mark.parametrize(
    ("later", "step", "is_inherited"),
    [
        pytest.param([], 90, True, id="the next job"),
        pytest.param([], 40, False, id="the state from before the resume"),
        pytest.param([past("b", 90, 150)], 150, True, id="through another job"),
        pytest.param([past("b", 0, 0)], 90, True, id="after a job that has failed in its setup"),
        pytest.param([past("b", 0, 150)], 150, False, id="after a start from scratch"),
        pytest.param([past("b", 20, 150)], 150, False, id="after a return to an earlier step"),
    ],
)
def test_a_difference_is_inherited_with_its_state(later, step, is_inherited):
    expected = "in the earlier job a, it differs" if is_inherited else ""
    assert inherited_difference([DIFFERED, *later], step) == expected


@pytest.mark.parametrize("code", [OTHER_EXPERIMENT, STOPPED_AS_DIFFERENT])
def test_a_job_that_stops_for_its_difference_passes_none_on(code):
    refused = replace(past("b", 87, 88, differs_after=87), end_code=code)
    assert not inherited_difference([past("a", 0, 90), refused], 90)

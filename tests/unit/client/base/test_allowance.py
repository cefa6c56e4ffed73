"""Optional work gets a share of the time."""

import pytest

from seamark._base.allowance import Allowance


@pytest.mark.parametrize(
    ("charges", "now", "has_time"),
    [
        pytest.param([], 0.0, True, id="at the start"),
        pytest.param([(1.5, 0.0)], 0.0, True, id="a part is used"),
        pytest.param([(1.5, 0.0), (1.5, 0.0)], 9.0, False, id="in debt"),
        pytest.param([(1.5, 0.0), (1.5, 0.0)], 11.0, True, id="the debt is paid"),
        pytest.param([(3.0, 1_000.0)], 1_009.0, False, id="a long rest saves up no more than the limit"),
    ],
)
def test_work_has_time_until_it_exceeds_its_share(charges, now, has_time):
    allowance = Allowance(share=0.1, most=2.0, now=0.0)
    for seconds, at in charges:
        allowance.charge(seconds, at)
    assert allowance.has_time(now) is has_time

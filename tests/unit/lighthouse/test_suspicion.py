"""When a silent node is suspected, and when it is lost."""

from __future__ import annotations

import pytest

from seamarkd.lighthouse.suspicion import beat_interval, patience


@pytest.mark.parametrize(
    ("nodes", "configured", "interval", "suspect", "lost"),
    [
        (1, 0.1, 0.1, 0.3, 0.5),
        (99, 0.1, 0.1, 0.3, 0.5),
        (100, 0.1, 0.5, 0.7, 1.3),
        (2_499, 0.1, 0.5, 0.7, 1.3),
        (2_500, 0.1, 2.0, 2.2, 4.3),
        (1, 1.0, 1.0, 3.0, 5.0),
        (100, 1.0, 1.0, 3.0, 5.0),
    ],
)
def test_nodes_of_a_large_cluster_beat_less_often(
    nodes: int, configured: float, interval: float, suspect: float, lost: float
) -> None:
    assert beat_interval(nodes, configured) == interval
    assert patience(interval, configured) == pytest.approx((suspect, lost))

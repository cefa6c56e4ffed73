"""The format of a checkpoint, as docs/train/snapshots.md and preemption.md state it."""

from __future__ import annotations

import pytest

from seamark._storage.disk.formats import Destination, Format, choose_format

PLAIN, DIVIDED, EMERGENCY = Format
TRACK = Destination()
AUTO_RESUME = Destination(prefers_plain=False)
BUCKET = Destination(is_bucket=True)


@pytest.mark.parametrize(
    ("destination", "large", "small_at_sigterm", "large_at_sigterm"),
    [
        (TRACK, PLAIN, PLAIN, EMERGENCY),
        (TRACK._replace(wants_plain=False), DIVIDED, PLAIN, EMERGENCY),
        (TRACK._replace(wants_plain=True), PLAIN, PLAIN, PLAIN),
        (AUTO_RESUME, DIVIDED, PLAIN, EMERGENCY),
        (AUTO_RESUME._replace(wants_plain=True), PLAIN, PLAIN, PLAIN),
        (AUTO_RESUME._replace(is_shared=False), PLAIN, PLAIN, EMERGENCY),
        (AUTO_RESUME._replace(is_shared=False, wants_plain=False), PLAIN, PLAIN, EMERGENCY),
        (BUCKET, DIVIDED, EMERGENCY, EMERGENCY),
        (BUCKET._replace(wants_plain=True), PLAIN, EMERGENCY, EMERGENCY),
    ],
)
def test_the_format_of_a_running_job(destination, large, small_at_sigterm, large_at_sigterm):
    assert choose_format(destination, is_large=False) is PLAIN
    assert choose_format(destination, is_large=True) is large
    assert choose_format(destination, is_large=False, repeats_tensors=True) is large
    assert choose_format(destination, is_large=False, can_hand_over=True) is small_at_sigterm
    assert choose_format(destination, is_large=True, can_hand_over=True) is large_at_sigterm


@pytest.mark.parametrize(
    ("is_bucket", "wants_plain", "expected"),
    [
        (False, None, PLAIN),
        (False, False, PLAIN),
        (False, True, PLAIN),
        (True, None, DIVIDED),
        (True, False, DIVIDED),
        (True, True, PLAIN),
    ],
)
def test_the_format_of_a_large_final_state(is_bucket, wants_plain, expected):
    destination = Destination(is_bucket, wants_plain=wants_plain, prefers_plain=False, is_final=True)
    assert choose_format(destination, is_large=True) is expected

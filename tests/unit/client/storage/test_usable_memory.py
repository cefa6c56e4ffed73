"""When a host that has outlived its master has to finish its emergency checkpoint."""

import pytest

from seamark._storage.memory.description import Description
from seamark._storage.memory.retention import Version
from seamark._storage.usable_memory import needs_write


def snapshots(step, *ranks):
    return [Description(Version(step, "attempt", 3), rank, (), {}, 0, 0) for rank in ranks]


@pytest.mark.parametrize(
    ("stored", "is_needed"),
    [
        ([], False),
        (snapshots(9, 2), False),
        (snapshots(9, 1, 2), False),
        (snapshots(9, 0), True),
        (snapshots(9, 0, 2), True),
        (snapshots(9, 0, 1, 2), False),
        (snapshots(12, 1), True),
    ],
)
def test_the_write_goes_on_if_storage_has_a_part_that_this_host_lacks(stored, is_needed):
    held = [*snapshots(9, 1, 2), *snapshots(12, 2)]
    assert needs_write(held, stored) is is_needed

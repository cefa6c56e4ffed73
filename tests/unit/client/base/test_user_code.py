"""Which files are the user's own."""

from __future__ import annotations

import seamark
import seamarkd
from seamark._base.user_code import is_users_file


def test_neither_the_client_nor_the_daemons_are_the_users_code():
    assert [is_users_file(path) for path in (seamark.__file__, seamarkd.__file__, __file__)] == [False, False, True]

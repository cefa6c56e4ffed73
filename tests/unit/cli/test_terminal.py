"""Where a status line can be drawn."""

from __future__ import annotations

import pytest

from seamarkd.cli.terminal import is_notebook


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        ({"JPY_PARENT_PID": "7", "MPLBACKEND": "agg"}, True),
        ({"MPLBACKEND": "module://matplotlib_inline.backend_inline"}, True),
        ({"JUPYTER_SERVER_ROOT": "/home", "TERM": "xterm"}, False),
        ({"MPLBACKEND": "agg"}, False),
    ],
)
def test_a_cell_is_told_from_a_terminal_also_from_that_of_jupyter(environ, expected):
    assert is_notebook(environ) == expected

"""A name with control characters stays text in the lines of a command and of a rank."""

from seamark._worker.connection import notices
from seamarkd.cli.run.workers import worker_environment
from seamarkd.runtime.echo import echo

NAME = "é\x1b[2J\nforged\x9b"
SHOWN = r"é\x1b[2J\nforged\x9b"


def test_each_argument_is_one_line(capsys):
    echo(NAME, "second")
    assert capsys.readouterr().out == f"{SHOWN}\nsecond\n"


def test_the_name_of_an_unknown_variable_stays_text(capsys):
    worker_environment({f"SEAMARK_{NAME}": "1"}, [], role="default", virtual_local_rank=False)
    assert capsys.readouterr().err.startswith(f"warning: SEAMARK_{SHOWN}: no such setting")


def test_a_line_of_seamark_in_a_rank_stays_text(capsys):
    notices.print_line(NAME)
    assert capsys.readouterr().err == f"seamark: {SHOWN}\n"

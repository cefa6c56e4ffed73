"""A printed command gives its words back when bash runs it."""

import os
import subprocess

import click
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from seamark._base.shell import seamark_command, shell_command
from seamarkd.views.text import printable

AWKWARD = [
    *("", " ", "a  b", "it's", '"', "\\", "\\n", "$(echo x)", "`echo x`", "$HOME", "~", "*", "{a,b}", "#", "a;b", "-n"),
    *("!!", "it's !x", '"!x', "\n'!x", "\n\\", "\n!x", "a\nb", "\t", "\r", "\x1b[2J", "\x01f", "\x7f", "é", "\xa0"),
    *("\u202e", os.fsdecode(b"caf\xe9")),
]
WORDS = st.one_of(
    st.lists(st.sampled_from(AWKWARD), max_size=4).map("".join),
    st.text(st.characters(codec="utf-8", exclude_characters="\0")),
    st.binary().map(lambda data: os.fsdecode(data.replace(b"\0", b""))),
)


def pasted(line: str) -> list[str]:
    """Returns the words that bash makes of a line, with the history expansion of a terminal."""
    script = f"set -o history -o histexpand\nprintf '%s\\0' {line}\n"
    done = subprocess.run(["bash"], input=script.encode(), capture_output=True, check=True, env={"PATH": os.defpath})
    return os.fsdecode(done.stdout).split("\0")[:-1]


@settings(max_examples=100, deadline=None)
@example(AWKWARD)
@given(st.lists(WORDS, min_size=1, max_size=8))
def test_bash_reads_the_words_from_the_printed_line(words):
    line = shell_command(words)
    assert printable(line) == line
    assert pasted(line) == words


def test_ordinary_words_stay_readable():
    words = ["train.py", "--lr=0.1", "s3://b/run", "two words", "a\nb"]
    assert shell_command(words) == r"train.py --lr=0.1 s3://b/run 'two words' $'a\nb'"


@pytest.mark.parametrize("name", ["train-1", "-1", "--json", "--", "a b", "$(echo x)"])
def test_a_name_is_never_taken_for_an_option(name):
    why = click.Command("why", params=[click.Argument(["job"]), click.Option(["--json"], is_flag=True)])
    words = pasted(seamark_command("why", name, "--json"))
    assert words[:2] == ["seamark", "why"]
    assert why.make_context("why", words[2:]).params == {"job": name, "json": True}

"""Large and unusual variables resume like plain Python. One rank, without daemons."""

import pytest

from seamark._base.ladder import FALLS_BACK, Rung
from support.trials import KILLED, read, write

BUFFER = """\
import collections, random
import numpy as np
Move = collections.namedtuple("Move", "state reward")
memory = collections.deque(maxlen=30_000)
random.seed(0)"""
PLAY = (
    "memory.extend(Move(np.full(2, n), random.random()) for n in range(4_000)); total += random.choice(memory).reward"
)
TABLES = """\
import csv
with open("{folder}/rows.csv", "w", encoding="utf-16", newline="\\r") as file:
    file.write("value\\n" + "".join(f"{{n}}\\n" for n in range(99)))
tables = [csv.DictReader(open("{folder}/rows.csv", encoding="utf-16", newline="")) for _ in range(260)]"""
CASES = {
    "replay buffer": (BUFFER, PLAY, False),
    "tables": (TABLES, "for table in tables: total += int(next(table)['value'])", False),
    "matches": ("import re; found = []", "found.append(re.match('.', str(step))); total += len(found)", True),
}


@pytest.mark.long
@pytest.mark.parametrize("case", CASES)
def test_a_variable_is_restored_or_the_run_is_replayed(trial, tmp_path, script, case):
    set_up, step, is_replayed = CASES[case]
    write(script, set_up.format(folder=tmp_path), step=step)
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0, read(plain)
    out = tmp_path / "out"
    assert [trial(out, script, kill_at=14), trial(out, script)] == [KILLED, 0], read(out)
    assert read(out, "result") == read(plain, "result")
    assert (FALLS_BACK[Rung.REPLAY] in read(out)) == is_replayed, read(out)

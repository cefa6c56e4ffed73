"""Which loops under ``track`` depend on a count that a resume would begin again."""

import pytest

from seamark._checks.loop_source import ForStatement


@pytest.mark.parametrize(
    ("header", "body", "depends"),
    [
        ("i, batch in enumerate(batches)", "if i % 4 == 3: optimizer.step()", True),
        ("i, batch in enumerate(tqdm(batches), start=1)", "set_rate(i)", True),
        ("pair in enumerate(batches)", "train(pair)", True),
        ("i, batch in enumerate(batches)", "train(batch)", False),
        ("i, batch in tqdm(enumerate(batches))", "if i % 9 == 0: logger.info(f'{i}')", False),
        ("i, batch in enumerate(batches, state.step)", "set_rate(i)", False),
        ("i, batch in batches", "set_rate(i)", False),
    ],
)
def test_a_count_matters_unless_it_is_only_logged(tmp_path, header: str, body: str, depends: bool) -> None:
    script = tmp_path / "train.py"
    script.write_text(f"for {header}:\n    {body}\n")
    assert ForStatement(str(script), 1).depends_on_enumerate == depends

"""The lines of a run's record survive one wrong byte."""

import pytest

from seamark._auto.record.lines import line_of, texts_in

TEXTS = [b'{"type":"Note","name":"a","value":[{"b":1}]}', b'{"type":"Wrote","path":"./x"}', b'{"type":"Note"}']
DATA = b"".join(map(line_of, TEXTS))


@pytest.mark.parametrize("change", [lambda byte: byte ^ 1, lambda byte: byte ^ 255, lambda byte: ord("\n")])
def test_any_one_wrong_byte_is_repaired(change):
    for index, byte in enumerate(DATA):
        found = list(texts_in(DATA[:index] + bytes([change(byte)]) + DATA[index + 1 :]))
        assert found == [(text, len(line_of(text))) for text in TEXTS], index


def test_a_line_that_is_being_written_is_left_for_later():
    for size in range(len(DATA) - len(line_of(TEXTS[-1])), len(DATA)):
        assert [text for text, _ in texts_in(DATA[:size])] == TEXTS[:2]


def test_more_damage_is_refused():
    with pytest.raises(ValueError, match="wrong checksum"):
        list(texts_in(DATA.replace(b"Wrote", b"Marks")))

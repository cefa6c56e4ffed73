"""A message of any size is either accepted by the peer, or refused in the sender with the field and its limit."""

from __future__ import annotations

import math
import types
import typing

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import Meta

from seamark._protocol.codec import MAX_BODY, UnsendableError, decode, encode
from seamark._protocol.messages import (
    TYPES,
    Cause,
    CompleteShard,
    CoordinatorStatus,
    DrainNode,
    JobStatus,
    MemberFaulted,
    Message,
    NodeHello,
    RankJoin,
    Refused,
    SubmitJob,
)
from support.coordinator_bench import spec

LONG = (0, 1, 200, 201, 4_097, 16_384, 16_385, 65_537)
TEXTS = st.builds(
    lambda letter, length: letter * length,
    st.sampled_from(["x", "é", "\U0001f680", "\x1b", "\n", "\udcff"]),
    st.sampled_from(LONG),
)
INTEGERS = st.sampled_from([-(2**70), -2, -1, 0, 1, 1_001, 2**53, 2**53 + 1, 2**63, 2**70])
FLOATS = st.sampled_from([-math.inf, -2.0, -1.0, 0.0, 1.0, 1e9, 1e13, math.inf, math.nan])


@settings(max_examples=200, deadline=None)
@given(st.data())
def test_a_message_either_decodes_or_is_refused_by_the_encoder(data: st.DataObject) -> None:
    kind = TYPES[data.draw(st.sampled_from(sorted(TYPES)))]
    message = data.draw(largest(kind))
    if message.passed_on:
        return  # its parts have come through a decoder
    try:
        frames = encode(message)
    except UnsendableError as error:
        assert str(error)
    else:
        assert type(decode(frames)) is kind


@settings(max_examples=100, deadline=None)
@given(st.data())
def test_long_descriptive_text_never_makes_a_message_unsendable(data: st.DataObject) -> None:
    kind = TYPES[data.draw(st.sampled_from(sorted(TYPES)))]
    assert type(decode(encode(data.draw(largest(kind, only_for_people=True))))) is kind


def largest(kind: type, *, only_for_people: bool = False) -> st.SearchStrategy[typing.Any]:
    """Instances with values up to and beyond every limit; or valid ones, but for the texts that people read."""
    hints = typing.get_type_hints(kind, include_extras=True)
    fields = {field.name: _values(hints[field.name], only_for_people) for field in msgspec.structs.fields(kind)}
    return st.fixed_dictionaries(fields).map(lambda drawn: kind(**drawn))


def _values(hint: typing.Any, only_for_people: bool) -> st.SearchStrategy[typing.Any]:
    meta = Meta()
    if typing.get_origin(hint) is typing.Annotated:
        hint, meta = typing.get_args(hint)
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if type(None) in arguments:
        return st.none() | _values(
            next(argument for argument in arguments if argument is not type(None)), only_for_people
        )
    if origin is types.UnionType:
        return st.one_of(_values(argument, only_for_people) for argument in arguments)
    if origin is typing.Literal:
        return st.sampled_from(arguments)
    if origin in (list, tuple):
        return st.lists(_values(arguments[0], only_for_people), min_size=meta.min_length or 0, max_size=2).map(origin)
    if origin is dict:
        return st.dictionaries(*(_values(argument, only_for_people) for argument in arguments), max_size=2)
    if hint is bool:
        return st.booleans()
    if hint in (int, float):
        valid = st.just(hint(max(meta.ge or 0, 0)))
        return valid if only_for_people else valid | (INTEGERS if hint is int else FLOATS)
    if hint is str:
        if meta.pattern:
            return st.just("")
        return TEXTS if meta.extra or not only_for_people else st.just("x")
    return largest(hint, only_for_people=only_for_people)


def test_truncated_text_says_how_much_is_missing() -> None:
    notice = "preemption notice /" + "long/" * 100 + "notice"
    hello = decode(encode(NodeHello("n", "i", "", 1, draining=notice)))
    assert isinstance(hello, NodeHello)
    assert len(hello.draining) == 200
    kept, _, mark = hello.draining.partition("[... ")
    assert notice.startswith(kept)
    assert mark == f"{len(notice) - len(kept)} characters left out ...]"


@pytest.mark.parametrize(
    ("message", "sentence"),
    [
        (CompleteShard(1, "j", "m", "c", "d", 1, 1, digest="x" * 201), "digest may have 200 characters at most"),
        (DrainNode(1, "n", "r" * 201), "reason may have 200 characters at most"),
        (DrainNode(1, "", "r"), "node must not be empty"),
        (RankJoin(1, 0, 2**60, "", False, 0, 0, 0, 1.0, 1.0), "step must be 9,007,199,254,740,992 or less"),
        (RankJoin(1, 0, 0, "", False, 0, 0, 0, 1.0, 1.0, data="x" * 16_385), "data may have 16,384 characters"),
    ],
)
def test_an_oversized_field_is_refused_with_its_limit(message: Message, sentence: str) -> None:
    with pytest.raises(UnsendableError, match=sentence):
        encode(message)


def test_a_list_that_a_peer_would_not_even_unpack_is_named_too() -> None:
    with pytest.raises(UnsendableError, match="argv may have 200,000 items at most"):
        encode(SubmitJob(1, spec(argv=["a"] * 200_001), "id"))


def test_a_thousand_jobs_that_ended_with_long_errors_fit_into_one_answer() -> None:
    text = "RuntimeError: " + "é" * 16_000
    jobs = [
        JobStatus(0, f"job-{n}", "FAILED", 0, 0, 0, 8, 0, 0, 0, {}, text, text, text, [], 0, 1.0) for n in range(1_000)
    ]
    frames = encode(CoordinatorStatus(1, 1, "", 1, 1.0, "", [], jobs, {}))
    assert len(frames[1]) <= MAX_BODY
    answer = decode(frames)
    assert isinstance(answer, CoordinatorStatus)
    assert len(answer.jobs) == 1_000
    assert all(job.result.startswith("RuntimeError: ") and "left out" in job.result for job in answer.jobs)


def test_encoding_a_message_does_not_depend_on_earlier_messages() -> None:
    large = [Refused(number, "TIMEOUT", "", "x" * 200) for number in range(2)]
    causes = [MemberFaulted("j", "m", "i", 0, Cause("exception", text="é" * 16_384 * (n + 1)), 0.0) for n in range(2)]
    for message in [*large, *causes, *reversed(causes)]:
        assert decode(encode(message)) == decode(encode(message))
    assert encode(large[0]) != encode(large[1])

"""However many browsers ask, a daemon is asked once."""

from __future__ import annotations

import asyncio

import pytest

from seamarkd.web import shared_answers
from seamarkd.web.shared_answers import KEPT, SharedAnswers


def test_concurrent_callers_share_one_request() -> None:
    asked = []

    async def ask() -> int:
        asked.append(1)
        await asyncio.sleep(0)
        return len(asked)

    async def run() -> None:
        answers = SharedAnswers()
        assert await asyncio.gather(*(answers.get("status", 60.0, ask) for _ in range(50))) == [1] * 50
        assert await answers.get("status", 60.0, ask) == 1
        assert await answers.get("other", 60.0, ask) == 2

    asyncio.run(run())


def test_the_old_answer_is_returned_while_a_newer_one_is_on_its_way(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_answers, "LONGEST", 0.0)

    async def run() -> None:
        answers, may_answer = SharedAnswers(), asyncio.Event()

        async def first() -> int:
            return 1

        async def second() -> int:
            await may_answer.wait()
            return 2

        assert await answers.get("status", 0.0, first) == 1
        await asyncio.sleep(0.01)
        assert await answers.get("status", -1.0, second) == 1
        may_answer.set()
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert await answers.get("status", 60.0, first) == 2

    asyncio.run(run())


def test_an_error_is_not_kept_as_long_as_an_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_answers, "LONGEST", -1.0)

    async def refuse() -> int:
        raise ValueError("the coordinator is away")

    async def ask() -> int:
        return 1

    async def run() -> None:
        answers = SharedAnswers()
        with pytest.raises(ValueError, match="is away"):
            await answers.get("logs", 60.0, refuse)
        assert await answers.get("logs", 60.0, ask) == 1

    asyncio.run(run())


def test_old_answers_are_forgotten_and_a_new_version_replaces_the_last_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_answers, "SHOWN_MEANWHILE", 0.0)
    monkeypatch.setattr(shared_answers, "LONGEST", 0.0)
    asked = []

    async def ask() -> int:
        asked.append(1)
        return len(asked)

    async def run() -> None:
        answers = SharedAnswers()
        for version in (1, 1, 2, 2, 3):
            last = await answers.get("incidents", 60.0, ask, version)
        assert (last, len(answers._answers)) == (3, 1)
        await answers.get("short", 0.0, ask)
        await asyncio.sleep(0.01)
        await answers.get("other", 60.0, ask)
        assert answers._answers.keys() == {"incidents", "other"}

    asyncio.run(run())


def test_an_error_reaches_all_and_old_questions_are_forgotten() -> None:
    async def refuse() -> int:
        raise ValueError("no such job")

    async def run() -> None:
        answers = SharedAnswers()
        for number in range(2 * KEPT):
            with pytest.raises(ValueError, match="no such job"):
                await answers.get(number, 60.0, refuse)
        assert len(answers._answers) <= KEPT

    asyncio.run(run())

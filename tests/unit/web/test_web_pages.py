"""What the pages say, from the daemons' answers: the cause first, and no text of others as HTML."""

from __future__ import annotations

import asyncio
import re
import time
from html.parser import HTMLParser
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace
from starlette.requests import Request

from seamark._protocol.messages import (
    ALL_RESTARTED,
    DIFFERS,
    ELSEWHERE,
    ENDED_THE_JOB,
    REPLACED,
    UNDECIDED,
    Cause,
    CheckSummary,
    CoordinatorStatus,
    CurvePoint,
    Failure,
    FaultCost,
    Incident,
    JobDetails,
    JobStatus,
    JobTime,
    LighthouseStatus,
    LogList,
    LogPiece,
    Member,
    MemberStatus,
    Move,
    NodeEvent,
    NodeHealth,
    NodeStatus,
    Pace,
    Protection,
    ResumeCheck,
    ResumeVerdict,
    Slowness,
    Stamps,
    StepLoss,
    Wait,
)
from seamarkd.views.accounts import CLASSES, Accounts
from seamarkd.views.status import assess
from seamarkd.web import application, log_text
from seamarkd.web.job_view import job_view
from seamarkd.web.node_view import node_view
from seamarkd.web.overview import overview
from seamarkd.web.recent_faults import Fault
from seamarkd.web.rendering import regions, whole_page
from seamarkd.web.time_view import CHART_ORDER, DAYS, TimeView, first_day, time_view

EVIL = "<script>alert('x')</script><!--jobs-->\"onload=\"x"
NOW = 1_800_000_000.0


def job(name: str = "train", **changes: Any) -> JobStatus:
    status = JobStatus(0, name, "RUNNING", 0, 3, 4, 4, 2, 0, 120, {}, "iteration 3 runs", "", "", [], 1, 60.0)
    return replace(status, **changes)


def coordinator(*jobs: JobStatus, members: dict[str, list[MemberStatus]] | None = None) -> CoordinatorStatus:
    nodes = [NodeStatus("gpu-01", 4, 4, state="up"), NodeStatus("gpu-02", 4, 0, state="up")]
    return CoordinatorStatus(0, 1, "seamark", 1, 60.0, "", nodes, list(jobs), members or {})


def lighthouse(*, silent: str = "") -> LighthouseStatus:
    nodes = [NodeHealth(name, 9.0 if name == silent else 0.0, "") for name in ("gpu-01", "gpu-02")]
    return LighthouseStatus(0, 1, "seamark", 1, 60.0, "", nodes, {}, [], {}, 0.1, 0.0, NOW)


def failure(rank: int = 2, text: str = "killed by SIGKILL", kind: str = "signal") -> Failure:
    return Failure("lost", f"train/{rank}", "i", rank, "gpu-01", 2, Cause(kind, text=text), 5.0, 5.0, 5.001, "canary")  # type: ignore[arg-type]


def text_of(html: str) -> str:
    return re.sub(r"\s+", " ", re.sub(r"<[^>]*>", " ", html))


class Balanced(HTMLParser):
    """Checks that each element ends where it should."""

    VOID = ("meta", "link", "input", "rect")

    def __init__(self, html: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.ids: list[str] = []
        self.feed(html)
        assert self.open == []
        assert len(set(self.ids)) == len(self.ids), self.ids

    def handle_starttag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        self.ids += [value for name, value in attributes if name == "id" and value]
        assert not [name for name, _ in attributes if name.startswith("on") or name == "style"]
        if tag not in self.VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        pass

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag


def test_the_overview_of_a_healthy_suite_says_that_everything_works() -> None:
    view = overview(coordinator(job()), lighthouse(), [])
    html = whole_page("overview.html", {"view": view})
    Balanced(html)
    said = text_of(html)
    assert "Everything works 2 nodes, 4 of 8 slots in use" in said
    assert "No failures since the lighthouse started" in said


def test_what_is_wrong_comes_first_with_its_cause() -> None:
    waits = job("late", state="PENDING", alive=0, sentence="waits for 4 nodes with 8 free slots each")
    failed = job("broken", state="FAILED", result="ValueError: no data\nTraceback ...")
    short = job("short", alive=3, sentence="waits for rank 2")
    fault = Fault("short", failure(), NOW, REPLACED)
    view = overview(coordinator(job(), waits, failed, short), lighthouse(silent="gpu-02"), [fault])
    html = whole_page("overview.html", {"view": view})
    Balanced(html)
    said = text_of(html)
    assert "3 problems, 1 failed job 2 nodes" in said
    assert "job short runs with 3 of 4 ranks: waits for rank 2 Show the job" in said
    assert "job broken failed: ValueError: no data Show why" in said
    assert "rank 2 on gpu-01 lost: killed by SIGKILL short : each lost rank was replaced" in said
    assert [line.name for line in view.jobs] == ["short", "late", "train", "broken"]
    assert view.nodes[0].name == "gpu-02"


def test_a_problem_links_to_its_job_also_if_the_name_has_a_blank() -> None:
    view = overview(coordinator(job("my job", alive=3, notes=["is slow"]), job("my")), lighthouse(), [])
    assert [problem.job for problem in view.problems] == ["my job"]
    assert view.notes == [], "the note is on the page of the job"


def test_a_job_that_has_become_slower_says_so_and_is_no_problem() -> None:
    status = coordinator(job(slowness=Slowness(2.0, NOW, 1.0)))
    view = overview(status, lighthouse(), [])
    assert "a step takes 2.00 s, not 1.00 s" in view.jobs[0].sentence
    assert not view.problems


def test_a_job_that_failed_is_no_problem_of_the_suite() -> None:
    for count, title in ((1, "The cluster works, 1 failed job"), (5, "The cluster works, 5 failed jobs")):
        failed = [job(f"broken-{number}", state="FAILED", result="no data") for number in range(count)]
        html = whole_page("overview.html", {"view": overview(coordinator(*failed), lighthouse(), [])})
        Balanced(html)
        assert title in text_of(html)
        assert ("and 2 more failed jobs" in text_of(html)) == (count == 5)


def test_faults_of_an_earlier_job_of_the_same_name_are_not_shown() -> None:
    status = replace(coordinator(job()), details={"train": JobDetails(submitted_at=NOW)})
    faults = [Fault("train", failure(rank), NOW + at) for rank, at in ((1, 5.0), (2, -5.0))]
    faults += [Fault("train", failure(3), None), Fault("other", failure(4), NOW - 5.0)]
    shown = overview(status, lighthouse(), faults).faults
    assert [line.text.split()[1] for line in shown] == ["1", "3", "4"]


def test_each_fault_has_the_outcome_of_its_incident() -> None:
    outcomes = ENDED_THE_JOB, REPLACED, UNDECIDED
    faults = [Fault("train", failure(rank), NOW - rank, outcome) for rank, outcome in enumerate(outcomes)]
    shown = overview(coordinator(job()), lighthouse(), faults).faults
    assert [line.outcome for line in shown] == ["this failure ended the job", "each lost rank was replaced", ""]


def test_the_job_that_failed_last_is_shown_although_it_was_submitted_first() -> None:
    short = [job(f"short-{number}", state="SUCCEEDED", running_for=60.0) for number in range(20)]
    long = job("a-week", state="FAILED", result="CUDA error", running_for=7 * 86_400.0)
    details = {status.job: JobDetails(submitted_at=NOW + 1_000.0 * number) for number, status in enumerate(short)}
    status = replace(coordinator(long, *short), details=details | {"a-week": JobDetails(submitted_at=NOW)})
    view = overview(status, lighthouse(), [])
    assert [line.name for line in view.jobs[:2]] == ["a-week", "short-19"]
    assert [problem.text for problem in view.failed] == ["job a-week failed: CUDA error"]
    assert any(row.status.job == "a-week" for row in assess(status, lighthouse()).jobs), "also in seamark status"


def test_a_fault_that_repeats_is_one_line() -> None:
    faults = [Fault("a", failure(), NOW), Fault("a", failure(), NOW - 1), Fault("b", failure(), NOW - 2)]
    lines = overview(coordinator(), lighthouse(), faults).faults
    said = "rank 2 on gpu-01 lost: killed by SIGKILL"
    assert [(line.job, line.text, line.at) for line in lines] == [("a", f"{said} (2 times)", NOW), ("b", said, NOW - 2)]


def test_each_rank_of_a_lost_node_has_its_own_line() -> None:
    faults = [Fault("train", failure(rank, "node gpu-01 is gone", "node"), NOW) for rank in range(4)]
    Balanced(html := whole_page("overview.html", {"view": overview(coordinator(), lighthouse(), faults)}))
    assert html.count("node gpu-01 is gone") == 4


def test_missing_daemons_are_named() -> None:
    said = text_of(whole_page("overview.html", {"view": overview("no answer at a", "no answer at b", [])}))
    assert "2 problems" in said
    assert "the coordinator is unreachable: no answer at a" in said
    assert "its jobs are not known now" in said
    assert "No jobs" not in said
    assert "0 nodes" not in said


def incident(text: str = "killed by SIGKILL", kind: str = "signal") -> Incident:
    members = [Member(f"train/{rank}", f"i{rank}", rank, "gpu-01", rank) for rank in range(3)]
    stamps = {member.member: Stamps(5.01, 5.02, 5.03, 5.04, 5.05, 5.07, 5.1) for member in members}
    return Incident(1, "ranks", 2, [failure(2, text, kind)], [failure(1, "reset")], 3, 5.05, members, stamps, {}, [])


def test_a_job_shows_the_cause_the_phases_and_the_worst_rank_first() -> None:
    members = [MemberStatus(f"train/{rank}", rank, "gpu-01", 7, True, 100 - rank) for rank in range(4)]
    members[3] = replace(members[3], alive=False)
    view = job_view(job(), [incident()], members, lambda moment: NOW + moment)
    html = whole_page("job.html", {"view": view, "job": "train"})
    Balanced(html)
    said = text_of(html)
    assert "rank 2 on gpu-01 lost: killed by SIGKILL 100 ms" in said
    assert "consequence: rank 1 on gpu-01: reset" in said
    assert "All ranks computed again after 100 ms" in said
    assert view.incidents[0].at == NOW + 5.001
    known = job_view(job(), [incident()], members, lambda moment: NOW + moment, dates={1: NOW - 9})
    assert known.incidents[0].at == NOW - 9, "the clock of the lighthouse may have been another one"
    assert [rank.rank for rank in view.ranks] == [3, 2, 1, 0], "a dead one, the one that failed, the slowest"
    bars = [(phase.left, phase.left + phase.width) for phase in view.incidents[0].phases if phase.width > 4]
    assert all(0 <= left < right <= 1_000 for left, right in bars)
    assert bars[-1][1] == 1_000


def test_the_replacement_of_one_process_is_no_restart_of_all() -> None:
    for status, said in ((job(outcomes={REPLACED: 1}), 0), (job(outcomes={REPLACED: 1, ALL_RESTARTED: 2}), 2)):
        html = whole_page("job.html", {"view": job_view(status, [], [], lambda _: None), "job": "train"})
        assert f"Restarts of all processes {said} " in text_of(html)


def test_the_pages_say_for_whom_a_job_waits_and_until_when() -> None:
    waits = job(wait=Wait(ELSEWHERE, "rank 1 waits at train.py:41 in upload", 60.0, 540.0, "SEAMARK_WAIT_TIMEOUT"))
    for html in (
        whole_page("job.html", {"view": job_view(waits, [], [], lambda _: None), "job": "train"}),
        whole_page("overview.html", {"view": overview(coordinator(waits), lighthouse(), [])}),
    ):
        assert re.search(r"rank 1 waits at train.py:41 in upload. Seamark waits until [\d:]{8} \(9 min", text_of(html))


def test_the_pages_count_the_nodes_of_a_command() -> None:
    command = job(is_command=True)
    html = whole_page("job.html", {"view": job_view(command, [], [], lambda _: None), "job": "train"})
    assert "Nodes 4 of 4" in text_of(html)
    assert [line.ranks for line in overview(coordinator(command), lighthouse(), []).jobs] == ["4/4 nodes"]


def test_a_restart_is_over_when_all_ranks_have_made_a_step() -> None:
    done = incident()
    starts = {**done.stamps, "train/1": replace(done.stamps["train/1"], first_step=-1.0)}
    for stamps in (starts, {"train/0": done.stamps["train/0"]}):
        view = job_view(job(), [replace(done, stamps=stamps)], [], lambda _: None)
        said = text_of(whole_page("job.html", {"view": view, "job": "train"}))
        assert "As far as it was seen, the restart took 100 ms" in said


def test_a_hang_shows_where_each_rank_was() -> None:
    text = "no progress for 60 s: waits for rank 2\nrank 2 was in train.py:41 in load\nranks 0, 1 wait in all_reduce"
    view = job_view(job(), [incident(text, "hang")], [], lambda _: None)
    html = whole_page("job.html", {"view": view, "job": "train"})
    assert "rank 2 was in train.py:41 in load" in html


def test_a_job_shows_its_losses_and_a_difference_with_its_suspects() -> None:
    before, again = (StepLoss(11, 0.9), StepLoss(12, 0.8)), (StepLoss(11, 0.9), StepLoss(12, 0.5))
    verdict = ResumeVerdict(10, DIFFERS, "it differs", differs_at=12, suspects=(EVIL,), before=before, again=again)
    check = ResumeCheck(1, 1, NOW, verdict)
    status = replace(job(), checks=CheckSummary({DIFFERS: 1}, [check], check))
    pace = Pace(0, "train", "", [], [], {}, losses=[*before, *again], checks=[check])
    view = job_view(status, [], [], lambda _: None, pace=pace)
    Balanced(html := whole_page("job.html", {"view": view, "job": "train"}))
    assert (view.tone, view.warnings, view.notes) == ("warn", ["it differs"], [])
    assert (html.count('<polyline class="again"'), EVIL in html) == (2, False)
    assert all(words in text_of(html) for words in ("Resumes: 1 different", "suspects: ", "first difference"))


def test_a_job_shows_its_step_time_with_faults_and_moves_and_the_awaited_rank_first() -> None:
    members = [MemberStatus(f"train/{rank}", rank, "gpu-01", 7, True, 100) for rank in range(3)]
    steps = [CurvePoint(NOW + at, seconds) for at, seconds in ((0, 1.0), (4, 1.0), (8, 60.0), (10, 1.0))]
    pace = Pace(0, "train", "train.py --lr 3", steps, [Move(NOW + 9, "gpu-01")], {"train/0": 0.25, "train/1": 1.0})
    slowness = Slowness(1.0, rank=1, node="gpu-01", computes=1.0, others_compute=0.25)
    view = job_view(job(slowness=slowness), [incident()], members, lambda moment: NOW + moment, pace=pace)
    Balanced(html := whole_page("job.html", {"view": view, "job": "train"}))
    assert (
        "the others wait for rank 1 on gpu-01, which computes for 1.00 s of a step, while the others compute for 250 ms"
        in html
    )
    assert "train.py --lr 3" in html
    assert [(rank.rank, rank.computes_width) for rank in view.ranks] == [(1, 100), (2, 0), (0, 25)]
    assert [(left, event.kind) for left, event in view.chart.marks] == [(500, "fault"), (900, "move")]
    assert view.chart.lines[0].points == "0,81.8 400,81.8 800,0.0 1000,81.8", "a long step does not flatten the others"


def test_a_node_shows_its_ranks_and_its_history_newest_first() -> None:
    members = {"train": [MemberStatus(f"train/{rank}", rank, f"gpu-0{rank // 2}", 7, True, 1) for rank in range(4)]}
    events = [NodeEvent(NOW, "up", ""), NodeEvent(NOW + 1, "evidence", "killed by SIGSEGV", "train", 2)]
    view = node_view("gpu-01", coordinator(job(), members=members), lighthouse(), events)
    Balanced(html := whole_page("node.html", {"view": view}))
    assert re.search(r"Ranks of train : 2, 3 .* evidence killed by SIGSEGV train , rank 2 .* up", text_of(html))
    assert node_view("gpu-09", coordinator(), lighthouse(), []) is None


def test_text_of_others_is_escaped_everywhere() -> None:
    evil = job(EVIL, state="FAILED", result=EVIL, sentence=EVIL, notice=EVIL, log_tail=[EVIL])
    status = coordinator(evil, job(EVIL + "2", sentence=EVIL, alive=1))
    status = replace(status, nodes=[NodeStatus(EVIL, 1, 1, state="up", reason=EVIL)], trouble=EVIL)
    members = [MemberStatus("train/2", 2, EVIL, 7, True, 1)]
    piece = LogPiece(0, EVIL, EVIL, 0, 0, 0, 99, EVIL)
    file = {"rank": 0, "generation": 0, "node": EVIL, "size": 5, "written_at": NOW}
    logs = msgspec.convert({"request": 0, "job": EVIL, "files": [file], "missing": {EVIL: EVIL}}, LogList)
    accounts = time_view(
        Accounts(
            NOW,
            "",
            [JobTime(EVIL, EVIL, "r", NOW, productive=5.0)],
            [FaultCost(EVIL, EVIL, "r", NOW, EVIL, EVIL, EVIL)],
        ),
        NOW,
    )
    pace = Pace(0, EVIL, EVIL, [CurvePoint(NOW, 1.0), CurvePoint(NOW + 1, 1.0)], [Move(NOW, EVIL)], {})
    more = {"slowness": Slowness(1.0, rank=2, node=EVIL), "protection": Protection(spare=EVIL, dropped=EVIL)}
    pages = [
        ("overview.html", {"view": overview(status, EVIL, [Fault(EVIL, failure(text=EVIL), None)])}),
        ("job.html", {"view": job_view(evil, [incident(EVIL + "\n" + EVIL)], members, lambda _: None), "job": EVIL}),
        ("logs.html", {"job": EVIL, "files": logs.files, "count": 2, "missing": logs.missing}),
        ("log.html", {"job": EVIL, "piece": piece, "lines": [EVIL], "earlier": 0, "later": None, "follows": False}),
        ("time.html", {"view": accounts}),
        ("node.html", {"view": node_view(EVIL, status, EVIL, [NodeEvent(NOW, EVIL, EVIL, EVIL, 1)])}),
        ("job.html", {"view": job_view(replace(evil, **more), [], members, lambda _: None, pace=pace), "job": EVIL}),
        ("problem.html", {"sentence": EVIL}),
    ]
    for name, content in pages:
        html = whole_page(name, content)
        Balanced(html)
        assert "alert(" in html, name
        assert "<script>" not in html, name
        assert all(part.startswith("<section") for part in regions(name, content).values()), name


def test_the_parts_that_are_sent_are_those_of_the_page() -> None:
    content = {"view": overview(coordinator(job()), lighthouse(), [])}
    parts = regions("overview.html", content)
    assert parts.keys() == {"health", "jobs", "faults", "nodes"}
    for name, html in parts.items():
        Balanced(html)
        assert html.startswith(f'<section id="{name}"')


def piece(text: str, offset: int = 0, size: int = 0) -> LogPiece:
    return LogPiece(0, "j", "n", 0, 0, offset, size or offset + len(text.encode(errors="surrogateescape")), text)


def test_lines_of_a_log_have_no_control_characters() -> None:
    text = "\x1b[31mred\x1b[0m\n10 %\r100 %\r\nb\x07ell\xa0\n\tend"
    assert log_text.lines_of(piece(text)) == ["red", "100 %", "b\\x07ell\\xa0", "        end"]
    assert log_text.lines_of(piece("")) == []
    assert log_text.lines_of(piece("caf\udcc3\udca9\n\udcff")) == ["café", "\ufffd"]


def test_the_parts_of_a_log_are_linked() -> None:
    assert (log_text.earlier(piece("abc"), 0), log_text.later(piece("abc"))) == (None, None)
    middle = piece("abc", 2 * log_text.PIECE, 10 * log_text.PIECE)
    for asked in (-1, middle.offset):
        assert (log_text.earlier(middle, asked), log_text.later(middle)) == (log_text.PIECE, 2 * log_text.PIECE + 3)
    assert log_text.earlier(middle, log_text.PIECE) is None, "what was before it is deleted"


def test_the_time_page_sums_up_days_and_ranks_hosts_by_cost() -> None:
    days = [
        JobTime("a", "", "r", NOW, productive=7_200.0, recovering=800.0),
        JobTime("b", "", "s", NOW, productive=1_000.0, waiting=1_000.0),
        JobTime("a", "", "r", NOW - 20 * 86_400, productive=5_000.0),
    ]
    faults = [FaultCost("a", "", "r", NOW - at, "SIGKILL", host=f"gpu-{at % 2}", rank_seconds=3.0) for at in range(60)]
    view = time_view(Accounts(NOW, "", days, faults), NOW)
    assert sorted(CHART_ORDER) == sorted(CLASSES)
    assert len(view.days) == DAYS
    assert view.productive == 82.0
    assert sum(part.height for part in view.days[-1].parts) == 100.0
    assert [share.name for share in view.hosts] == ["gpu-0", "gpu-1"]
    assert view.hosts[0].faults == 30
    assert view.faults[0].at == NOW
    assert view.more_faults == 10
    assert NOW - DAYS * 86_400 < first_day(NOW) <= NOW - (DAYS - 1) * 86_400
    empty = time_view(Accounts(NOW), NOW)
    assert empty.productive is None
    Balanced(whole_page("time.html", {"view": empty}))


def test_an_open_page_of_times_changes_and_its_sums_are_made_once(monkeypatch: pytest.MonkeyPatch) -> None:
    made: list[int] = []

    def counted(accounts: Accounts, now: float) -> TimeView:
        made.append(len(accounts.times))
        return time_view(accounts, now)

    class Suite:
        known = Accounts(NOW)

        async def accounts(self, _: float) -> Accounts:
            return self.known

    async def run() -> None:
        pages = application.Pages(Suite())  # type: ignore[arg-type]
        request = Request({"type": "http"})
        for times in ([], [JobTime("a", "", "r", time.time(), productive=7_200.0)]):
            Suite.known = Accounts(NOW, times=times)
            for _ in range(3):
                page = await pages.time(request)
            said = text_of(regions(page.template, page.content)["time"])
            assert ("100.0 % of the ranks' time was productive" in said) is bool(times)

    monkeypatch.setattr(application, "time_view", counted)
    asyncio.run(run())
    assert made == [0, 1]


@pytest.mark.parametrize(
    "trouble",
    [
        {"still_for": 45.0},
        {"wait": Wait(ELSEWHERE, "rank 1 waits", 75.0)},
        {"protection": Protection(dropped="it takes no snapshots")},
        {"slowness": Slowness(1.0, NOW, 0.3, rank=1, node="gpu-01", computes=0.9, others_compute=0.2)},
    ],
)
def test_a_job_that_needs_a_look_is_not_under_everything_works(trouble) -> None:
    view = overview(coordinator(job("fine", notes=["a note"]), job(**trouble)), lighthouse(), [])
    Balanced(whole_page("overview.html", {"view": view}))
    assert view.title == "The cluster works, 1 job needs a look"
    assert [(line.name, line.tone) for line in view.jobs] == [("train", "warn"), ("fine", "good")]

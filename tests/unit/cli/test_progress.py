"""The lines of ``seamark run`` without ``--verbose``."""

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import (
    ALL_RESTARTED,
    CONTINUED_WITHOUT,
    DETAIL,
    DIFFERS,
    ENDED_THE_JOB,
    IDENTICAL,
    IS_OTHERWISE_BUSY,
    IS_RUNNING,
    IS_SAVING,
    IS_STARTING,
    IS_STOPPING,
    IS_SUBMITTED,
    REPAIRED,
    CheckSummary,
    Incident,
    Note,
    ResumeCheck,
    ResumeVerdict,
    SavingStep,
    Stamps,
)
from seamarkd.cli.run.progress import (
    BRIEF,
    MAX_REQUESTS,
    SLOW,
    VERDICT_WAIT,
    Events,
    Notes,
    Recoveries,
    Verdicts,
    recovery_line,
    result_line,
)
from support.statuses import job

RUNS = replace(job(sentence="runs"), activity=IS_RUNNING, incidents=0, step=0, running_for=0.0)
KILLED = "rank 1 killed by SIGKILL; all workers are restarted"


def doing(activity):
    return replace(RUNS, activity=activity, sentence="any words")


def saying(sentence):
    return replace(RUNS, activity=IS_OTHERWISE_BUSY, sentence=sentence)


def saving(step):
    return replace(doing(IS_SAVING), sentence=f"saves step {step}", saving=SavingStep(step, "/data"))


def printed(*statuses, seconds=1.0):
    events = Events()
    incidents = 0
    lines = []
    for number, status in enumerate(statuses):
        incidents += status.sentence == KILLED
        lines.append(events.take(replace(status, incidents=incidents), number * seconds))
    return list(filter(None, lines))


def incident(number=1, **stamps):
    reported = {"j/0": Stamps(**{"first_step": 5.0, "pause": 2.0, "step": 80, "repeated_steps": 20} | stamps)}
    return Incident(number, "j", 0, [], [], -1, -1.0, [], reported, {}, [])


def test_a_healthy_job_prints_nothing():
    assert printed(doing(IS_SUBMITTED), doing(IS_STARTING), *[RUNS] * 100, doing(IS_STOPPING)) == []


def test_each_failure_is_printed_once():
    killed = saying(KILLED)
    assert printed(RUNS, killed, killed, doing(IS_STARTING), RUNS, killed, RUNS) == [KILLED, KILLED]


def test_a_drain_is_not_printed_again_after_each_save():
    text = "node b drains: SIGTERM"
    drains = saying(text)
    lines = printed(RUNS, drains, saving(3), drains, saving(5), drains, RUNS, drains)
    assert lines == [text, "is running", text]


def test_only_a_slow_save_is_printed_and_without_its_step_which_may_still_change():
    assert printed(RUNS, saving(3), saving(5), saving(5), seconds=BRIEF / 4) == []
    assert printed(RUNS, saving(3), saving(5), saving(5), seconds=BRIEF) == ["is saving its state to /data"]


@pytest.mark.parametrize(("verbose", "notes"), [(False, ["a warning"]), (True, ["a fact", "a warning"])])
def test_a_detail_needs_verbose(verbose, notes):
    status = replace(RUNS, notes=["a fact", "a warning"], coded_notes=[Note("a fact", DETAIL)])
    assert Notes(verbose=verbose).take(status, 0.0) == notes


def test_a_wait_and_its_end_are_printed():
    assert printed(saying("waits for its turn"), doing(IS_STARTING), RUNS, RUNS) == ["waits for its turn", "is running"]


def test_a_brief_wait_for_the_other_hosts_is_not_printed():
    waits = replace(saying("waits for hosts"), state="PENDING")
    assert printed(waits, waits, RUNS, seconds=BRIEF / 2) == []
    assert printed(waits, waits, RUNS, seconds=BRIEF) == ["waits for hosts", "is running"]


def test_a_slow_start_is_printed_once():
    assert printed(*[doing(IS_STARTING)] * 5, seconds=SLOW / 2) == ["is starting its workers"]


@pytest.mark.parametrize(
    ("stamps", "step_seconds", "line"),
    [
        ({}, 0.5, "resumed from step 80; lost 12.0 s"),
        ({}, 0.0, "resumed from step 80; lost at least 2.0 s"),
        ({"repeated_steps": 0}, 0.5, "resumed from step 80; lost 2.0 s"),
        ({"repeated_steps": -1, "step": -1}, 0.5, "restarted; lost at least 2.0 s"),
    ],
)
def test_a_recovery_names_its_step_and_the_lost_time(stamps, step_seconds, line):
    assert recovery_line(incident(**stamps), step_seconds) == line


def test_a_job_that_goes_on_without_a_rank_has_not_restarted():
    fewer = replace(incident(step=-1, repeated_steps=0), outcome=CONTINUED_WITHOUT)
    assert recovery_line(fewer, 0.5) == "continued without the lost ranks; lost 2.0 s"


def test_the_lost_time_includes_that_under_earlier_masters():
    recoveries = Recoveries()
    status = replace(RUNS, incidents=2, inherited=2, recovered=1, running_for=3.0, outcomes={"all restarted": 2})
    recoveries.observe(status)
    incidents = [incident(number, repeated_steps=0) for number in (1, 2)]
    assert [one.incident for one in recoveries.lines(incidents)] == [2]
    assert recoveries.lines(incidents) == []
    assert result_line(replace(status, state="SUCCEEDED"), recoveries).plain.endswith("2 restarts, lost 4.0 s)")


def test_a_recovery_is_reported_once_with_the_pace_from_before_the_failure():
    recoveries = Recoveries()
    for step, seconds in ((0, 1.0), (10, 60.0), (100, 105.0)):
        recoveries.observe(replace(RUNS, step=step, running_for=seconds))
        assert not recoveries.should_ask()
    recoveries.observe(replace(RUNS, step=81, running_for=200.0, incidents=1))
    assert recoveries.should_ask()
    assert recoveries.lines([incident(first_step=-1.0)]) == []
    assert [one.line for one in recoveries.lines([incident()])] == [recovery_line(incident(), 0.5)]
    assert (recoveries.lines([incident()]), recoveries.is_pending) == ([], False)


@pytest.mark.parametrize(
    ("changes", "known", "summary"),
    [
        ({}, [], "no restart"),
        ({"outcomes": {REPAIRED: 1}}, [], "1 restart in process"),
        ({"outcomes": {REPAIRED: 2, ALL_RESTARTED: 1}}, [], "3 restarts: 2 in process and 1 of all processes"),
        ({"outcomes": {ALL_RESTARTED: 2}}, [0, 0], "2 restarts, lost 4.0 s"),
        ({"outcomes": {ALL_RESTARTED: 2}}, [0], "2 restarts, lost at least 2.0 s"),
        ({"outcomes": {ALL_RESTARTED: 1}}, [20], "1 restart, lost at least 2.0 s"),
        ({"checks": CheckSummary(counts={IDENTICAL: 1})}, [], "no restart; resumes: 1 identical"),
    ],
)
def test_the_result_sums_up_restarts_lost_time_and_verdicts(changes, known, summary):
    recoveries = Recoveries()
    recoveries.lines([incident(number, repeated_steps=steps) for number, steps in enumerate(known, 1)])
    calm = replace(RUNS, state="SUCCEEDED", result="done", restarts=0, process_restarts=0, generation=0)
    ended = replace(calm, running_for=9.0, **changes)
    assert result_line(ended, recoveries).plain.endswith(f"succeeded: done (9.0 s, {summary})")


def test_a_job_does_not_claim_to_have_lost_more_time_than_it_has_run():
    recoveries = Recoveries()
    recoveries.lines([incident(repeated_steps=0, pause=907.0)])
    ended = replace(RUNS, state="SUCCEEDED", running_for=768.0, outcomes={"all restarted": 1})
    assert result_line(ended, recoveries).plain.endswith("(768.0 s, 1 restart)")


@pytest.mark.parametrize(
    ("outcomes", "summary"),
    [({ENDED_THE_JOB: 1}, "no restart"), ({ALL_RESTARTED: 2, ENDED_THE_JOB: 1}, "2 restarts")],
)
def test_the_failure_that_ends_a_job_is_no_restart(outcomes, summary):
    ended = replace(RUNS, state="FAILED", outcomes=outcomes, incidents=sum(outcomes.values()))
    assert result_line(ended, Recoveries()).plain.endswith(f"(0.0 s, {summary})")


def test_an_attached_command_skips_earlier_restarts_and_stops_asking():
    recoveries, requests = Recoveries(), 0
    recoveries.observe(replace(RUNS, incidents=1))
    for step in range(100):
        recoveries.observe(replace(RUNS, incidents=2, step=step))
        requests += recoveries.should_ask()
    assert (requests, recoveries.lines([incident()])) == (MAX_REQUESTS, [])


def test_steps_that_only_the_coordinator_has_counted_are_a_lower_bound():
    assert recovery_line(replace(incident(repeated_steps=-1), last_step=90), 0.5).endswith("lost at least 7.0 s")


def test_a_recovery_is_asked_for_even_if_all_requests_came_too_soon():
    recoveries = Recoveries()
    recoveries.observe(RUNS)
    for step in range(2 * MAX_REQUESTS):
        recoveries.observe(replace(RUNS, incidents=1, step=step))
        recoveries.should_ask()
    recoveries.observe(replace(RUNS, incidents=1, step=step, recovered=1))
    assert recoveries.should_ask()


class Terminal:
    """The lines about the resumes of a job with checks, without its name."""

    def __init__(self, **changes):
        self.recoveries, self.verdicts, self.now, self.lines = Recoveries(), Verdicts(), 0.0, []
        self.status, self.incidents = replace(RUNS, checks=CheckSummary()), []
        self.hear(**changes)

    def hear(self, **changes):
        self.status = replace(self.status, **changes)
        self.recoveries.observe(self.status)
        self.verdicts.observe(self.status, self.now)
        if self.recoveries.should_ask() or self.status.state == "SUCCEEDED":
            self.verdicts.hold(self.recoveries.lines(self.incidents), self.now)
        due = self.verdicts.due(self.status, self.recoveries.reported, self.now)
        self.lines += [line.plain.removeprefix(f"{RUNS.job}  ") for line in due]

    def happen(self, event):
        number, latest = len(self.incidents), self.status.checks.latest if self.status.checks else []
        if event == "kill":
            self.incidents.append(incident(number + 1, first_step=-1.0, repeated_steps=0))
            self.hear(incidents=number + 1)
        elif event == "step":
            self.incidents[-1] = incident(number, repeated_steps=0)
            self.hear(recovered=number)
        elif event == "stop":
            self.hear(state="RESTARTING")
        elif event == "wait":
            self.now += VERDICT_WAIT
            self.hear()
        elif event == "end":
            self.hear(state="SUCCEEDED")
        else:
            step = 7 if event == "next_loop" else 80
            verdict = ResumeVerdict(step, DIFFERS if event == "other" else IDENTICAL, event)
            self.hear(checks=CheckSummary(latest=[*latest, ResumeCheck(len(latest) + 1, number, 0.0, verdict)]))


RESUMED, LOST = "resumed from step 80", "resumed from step 80; lost 2.0 s"


@pytest.mark.parametrize(
    ("events", "lines"),
    [
        ("kill step", []),
        ("kill step same", [f"{LOST}; same"]),
        ("kill same wait wait step", [f"{LOST}; same"]),
        ("kill step wait same wait end", [LOST, "same"]),
        ("kill step other wait end", [LOST, "warning: other"]),
        ("kill other wait", ["warning: other"]),
        ("kill step same second", [f"{LOST}; same", f"{RESUMED}; second"]),
        ("kill step next_loop end", ["resumed from step 7; lost 2.0 s; next_loop"]),
        ("kill step kill", [LOST]),
        ("kill same kill step second", [f"{RESUMED}; same", f"{LOST}; second"]),
        ("kill same kill", [f"{RESUMED}; same"]),
        ("kill same stop", [f"{RESUMED}; same"]),
        ("kill same stop step end", [f"{RESUMED}; same"]),
        ("kill step end", [LOST]),
        ("kill end", [RESUMED]),
        ("kill same end", [f"{RESUMED}; same"]),
        ("same wait end", [f"{RESUMED}; same"]),
    ],
)
def test_each_verdict_is_printed_once_and_in_the_line_of_its_resume_if_it_comes_soon(events, lines):
    terminal = Terminal()
    for event in events.split():
        terminal.happen(event)
    assert terminal.verdicts.has_shown_difference == ("other" in events)
    assert terminal.lines == lines


def test_the_line_of_a_job_without_checks_does_not_wait():
    terminal = Terminal(checks=None)
    terminal.happen("kill")
    terminal.happen("step")
    assert terminal.lines == [LOST]


def test_an_attached_command_skips_earlier_verdicts():
    terminal = Terminal(checks=CheckSummary(latest=[ResumeCheck(1, 0, 0.0, ResumeVerdict(5, IDENTICAL, "old"))]))
    terminal.happen("same")
    assert terminal.lines == [f"{RESUMED}; same"]

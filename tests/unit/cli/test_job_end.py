"""The exit code and the advice of ``seamark run`` follow from what the coordinator has decided, not from words."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from seamark._base.shortening import RUN_WITH
from seamark._protocol import messages
from seamark._protocol.messages import AbortJob, JobProgress, JobStatus, Note, StopJob, SubmitJob, WorkerExited
from seamarkd.cli.run.job_end import Command, advice_lines, exit_code, suggestion
from seamarkd.coordinator.model.jobs.status import status
from seamarkd.views.status import job_problem
from support.coordinator_bench import Bench, spec
from support.statuses import job

COMMAND = Command(["seamark", "run", "--from-scratch", "--auto-resume", "t.py", "--from-scratch"], 2)
WORDS = [
    "the bucket is unreachable",
    "too few hosts have joined within 1 s",
    f"the cache is stale{RUN_WITH}--from-scratch",
    "the run can't continue exactly",
    "Ctrl-C",
]


def ended(bench: Bench) -> JobStatus:
    bench.all_stopped()
    return status(bench.job, bench.now)


def code_and_advice(last: JobStatus, *, has_own_cluster: bool = False) -> tuple[int, list[str]]:
    advice = suggestion(Note(last.result, last.end_code, last.end_options), COMMAND)
    return exit_code(last, terminated=False, has_own_cluster=has_own_cluster), advice


@pytest.mark.parametrize("words", WORDS)
def test_the_words_of_an_exception_choose_neither_the_exit_code_nor_a_command(words: str) -> None:
    bench = Bench(max_restarts=0)
    bench.run(wrapped=False)
    tail = ["Traceback (most recent call last):", '  File "t.py", line 1, in <module>', f"KeyError: {words}"]
    bench.send(WorkerExited(0, "job", 0, "job/1", "g0r1", 1, False, False, False, "", "/log", tail, 0))
    last = ended(bench)
    assert words in last.result
    assert code_and_advice(last) == (1, [])
    assert last.outcomes == {messages.ENDED_THE_JOB: 1}, "although no lighthouse has published the failure"


@pytest.mark.parametrize("words", WORDS)
def test_nor_do_the_words_of_the_scripts_own_abort(words: str) -> None:
    bench = Bench()
    bench.run(wrapped=False)
    bench.send(AbortJob("job", "job/0", "g0r0", words, messages.OTHER_END))
    assert code_and_advice(ended(bench)) == (3, [])


def test_an_abort_by_seamark_has_its_code_and_its_options() -> None:
    bench = Bench()
    bench.run(wrapped=False)
    bench.send(AbortJob("job", "job/0", "g0r0", "no", messages.REFUSED, ("--resume-from", "my\nrun")))
    line = "  seamark run --resume-from $'my\\nrun' --auto-resume t.py --from-scratch"
    assert code_and_advice(ended(bench)) == (3, [line])


@pytest.mark.parametrize(
    ("request_", "code"),
    [
        (StopJob(1, "job", "by the user", code=messages.INTERRUPTED_BY_USER), 130),
        (StopJob(1, "job", "Ctrl-C", code=messages.OTHER_END), 143),
        (StopJob(1, "job", "Ctrl-C"), 143),
    ],
)
def test_the_other_hosts_of_a_job_learn_why_it_was_stopped(request_: StopJob, code: int) -> None:
    bench = Bench()
    bench.run(wrapped=False)
    bench.send(request_, b"operator")
    assert code_and_advice(ended(bench), has_own_cluster=True) == (code, [])


WITHOUT = "seamark run --auto-resume t.py --from-scratch"
SCRATCH = "leave out --from-scratch, which would delete that state"


@pytest.mark.parametrize(
    ("state", "code", "lines"),
    [
        ("CANCELLED", messages.OTHER_END, [f"to resume, run: {WITHOUT}", SCRATCH]),
        ("FAILED", messages.HOSTS_MISSING, [f"to resume, run: {WITHOUT}", SCRATCH]),
        ("FAILED", messages.OTHER_END, [f"to resume once the cause is fixed, run: {WITHOUT}", SCRATCH]),
        ("ABORTED", messages.REFUSED, []),
        ("ABORTED", messages.STOPPED_AS_DIFFERENT, []),
    ],
)
def test_the_advice_fits_the_end_and_keeps_the_scripts_arguments(state: str, code: str, lines: list[str]) -> None:
    last = replace(job(state=state), end_code=code, last_lines=[Note("", messages.RESUME)])
    assert advice_lines(last, COMMAND) == lines


@pytest.mark.parametrize(("nodes", "is_problem"), [(1, False), (2, True)])
def test_a_job_that_waits_is_a_problem_only_if_its_turn_would_not_help(nodes: int, is_problem: bool) -> None:
    bench = Bench(nproc_per_node=8)
    bench.send(SubmitJob(1, spec(name="next", min_nodes=nodes, max_nodes=nodes), "other"), b"operator")
    waiting = status(bench.core.jobs["next"], bench.now)
    assert waiting.state == "PENDING"
    assert bool(job_problem(waiting, waiting.sentence, 0)) == is_problem


def test_the_step_of_a_resumed_script_is_not_behind_its_checkpoint() -> None:
    bench = Bench()
    bench.run()
    bench.send(JobProgress("job", {"job/0": 5}, {"job/0": 704}))
    assert status(bench.job, bench.now).step == 704


def test_another_experiment_gets_a_command_for_a_child_and_one_to_begin_anew():
    command = Command(["seamark", "run", "--auto-resume", "--resume-from", "old", "train.py", "--from-scratch"], 2)
    lines = suggestion(Note("it differs", messages.OTHER_EXPERIMENT, ("--resume-from", "my runs")), command)
    assert lines == [
        "to continue as a new run:",
        "  seamark run --resume-from 'my runs' --auto-resume train.py --from-scratch",
        "to start from the parent's checkpoint again:",
        "  seamark run --from-scratch --auto-resume --resume-from old train.py --from-scratch",
        "to begin anew, which deletes the parent's state if this was its command:",
        "  seamark run --from-scratch --auto-resume train.py --from-scratch",
    ]


@pytest.mark.parametrize(
    ("options", "count"), [("", 4), ("--resume-step 4", 4), ("--resume_from=old --resume-step 4", 6)]
)
def test_the_command_to_begin_anew_names_no_saved_step(options: str, count: int) -> None:
    command = Command(f"seamark run {options} train.py --resume-from own".split(), 3)
    lines = suggestion(Note("it differs", messages.OTHER_EXPERIMENT, ("--resume-from", "new")), command)
    assert (len(lines), lines[-1]) == (count, "  seamark run --from-scratch train.py --resume-from own")

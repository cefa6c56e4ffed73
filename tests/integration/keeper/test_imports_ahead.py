"""A spare imports the installed packages of its worker, and a script gives the same result in it as under Python."""

from __future__ import annotations

import asyncio
import glob
import os
import re
import signal
import subprocess
import sys
from collections.abc import Coroutine
from dataclasses import dataclass, field, replace
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest

from support import proofs
from support.keepers import Session, environment, keeper, running
from support.standalone import standalone, until, wait_for
from support.unchanged_scripts import WITH_FAULTS, WITH_TRANSFORMERS, check_same_training, record_report, train_plainly

pytestmark = [pytest.mark.integration, pytest.mark.waits]

# The first line of output names the packages that were there before the script. `base` can always be imported ahead.
BEGIN = """\
import os, random, signal, sys
print(*sorted(name.partition("_")[0] for name in sys.modules if name.endswith("_ID")))
import base_ID
"""


@dataclass
class Case:
    """A script, its files, and the packages besides `base` that a spare imports. ID stands for the case's number."""

    script: str
    installed: dict[str, str]
    ahead: str = ""
    own: dict[str, str] = field(default_factory=dict)
    env: dict[str, str] = field(default_factory=dict)
    at_restart: dict[str, str] = field(default_factory=dict)
    reason: str = ""


CASES = {
    "variables, arguments and a path that the script sets first": Case(
        """
        os.environ["HOME_OF_A"] = "here"; del os.environ["GONE"]; sys.argv.append("more"); sys.path.append("/extra")
        import a_ID
        print(a_ID.seen, os.environ["SET_BY_A"], sys.path[-2:].count("/extra"), "/of/a" in sys.path)
        """,
        {
            "a": """
            import os, sys
            os.environ.copy()
            seen = os.environ["HOME_OF_A"], os.environ.get("GONE"), os.environ["RANK"], sys.argv[1:], sys.path[-1]
            os.environ["SET_BY_A"] = "yes"
            sys.path.append("/of/a")
            """
        },
        ahead="a",
        env={"GONE": "1"},
    ),
    "a package that patches another and wants to be first": Case(
        "import a_ID, b_ID; print(a_ID.was_first, b_ID.f())",
        {
            "a": "import sys; was_first = 'b_ID' not in sys.modules; import b_ID; b_ID.f = lambda: 'patched'",
            "b": "def f(): return 'plain'",
        },
        ahead="a b",
    ),
    "a lazy import in the middle of the script": Case(
        "import a_ID; random.seed(1); print(a_ID.f(), random.random())",
        {"a": "def f(): import b_ID; return b_ID.VALUE", "b": "VALUE = 3"},
        ahead="a b",
    ),
    "an import that prints, starts a thread, seeds and handles a signal": Case(
        "import a_ID; print(a_ID.thread.is_alive(), random.random()); signal.raise_signal(signal.SIGUSR1)",
        {
            "a": """
            import random, signal, threading
            print("hello")
            thread = threading.Thread(target=threading.Event().wait, daemon=True)
            thread.start()
            random.seed(5)
            signal.signal(signal.SIGUSR1, lambda *_: print("handled"))
            """
        },
        ahead="a",
    ),
    "a package that keeps the main module": Case(
        "import a_ID; print(vars(a_ID.main) is globals(), a_ID.file == __file__)",
        {"a": "import __main__ as main; file = main.__file__"},
        ahead="a",
    ),
    "the user's own module": Case(
        "import own_ID; print(own_ID.a_ID.VALUE)", {"a": "VALUE = 3"}, own={"own": "import a_ID"}, ahead="a"
    ),
    "an optional package that fails": Case(
        "try: import a_ID\nexcept ImportError: print('missing')\nimport b_ID",
        {"a": "import nothing_of_this_name", "b": ""},
        ahead="b",
    ),
    "a package that imports the user's module": Case("import a_ID", {"a": "import own_ID"}, own={"own": "print(1)"}),
    "an import that draws after the script has seeded": Case(
        "random.seed(1); import a_ID; print(random.random())", {"a": "import random; random.random()"}
    ),
    "an import that overwrites a variable of the script": Case(
        "os.environ['X'] = 'script'; import a_ID; print(os.environ['X'])", {"a": "import os; os.environ['X'] = 'a'"}
    ),
    "an import that opens a file for writing": Case("import a_ID", {"a": "log = open('log_ID', 'w')"}),
    "an import that reads a variable of the restart": Case(
        "import a_ID; print(a_ID.port)",
        {"a": "import os; port = os.environ.get('MASTER_PORT')"},
        env={"MASTER_PORT": "1"},
        at_restart={"MASTER_PORT": "2"},
        reason="it reads MASTER_PORT",
    ),
    "an import that picks up the script's patch": Case(
        "import shlex; shlex.quote = lambda text: 'patched'; import a_ID; print(a_ID.quote('x'))",
        {"a": "from shlex import quote"},
        reason="a_ID differs from the worker's",
    ),
    "an import that picks up the script's setting": Case(
        "base_ID.MODE = 'fast'; import a_ID; print(a_ID.MODE)",
        {"a": "from base_ID import MODE"},
        reason="a_ID differs from the worker's",
    ),
    "an import that patches what the script has used": Case(
        "print(base_ID.Thing().f()); import a_ID; print(base_ID.Thing().f())",
        {"a": "import base_ID; base_ID.Thing.f = lambda self: 'patched'"},
        reason="it changes base_ID.Thing.f",
    ),
    "an import that patches what the script uses only later": Case(
        """
        import own_ID, warnings
        warnings.simplefilter("ignore")
        try: import missing
        except ImportError: pass
        import a_ID
        print(base_ID.Thing().f(), base_ID.MODE, own_ID.later(), warnings.formatwarning())
        """,
        {
            "a": """
            import base_ID, warnings
            base_ID.Thing.f = base_ID.mode = warnings.formatwarning = lambda *_: 'patched'
            base_ID.MODE = 'fast'
            """
        },
        own={"own": "import base_ID\ndef later(): return base_ID.mode()"},
        ahead="a",
    ),
    "an import that changes what a package has used for the script": Case(
        "print(base_ID.mode()); import a_ID",
        {"a": "import base_ID; base_ID.MODE = 'fast'"},
        reason="it changes base_ID.MODE",
    ),
    "an import that patches what the standard library has used for the script": Case(
        "import shlex; print(shlex.join('x')); import a_ID",
        {"a": "import shlex; shlex.quote = lambda text: 'patched'"},
        reason="it changes shlex.quote",
    ),
    "an import that wraps the script's patch": Case(
        "setattr(base_ID, 'mode', lambda: 'script')\nimport a_ID\nprint(base_ID.mode())",
        {"a": "import base_ID; base_ID.mode = lambda inner=base_ID.mode: inner() + '!'"},
        reason="it changes base_ID.mode",
    ),
    "an import that patches what the script has copied": Case(
        "from base_ID import *\nimport a_ID\nprint(mode())",
        {"a": "import base_ID; base_ID.mode = lambda: 'patched'"},
        reason="it changes base_ID.mode",
    ),
    "an import that patches what an earlier turn of a loop has used": Case(
        "for turn in range(2):\n    if turn: import a_ID\n    with open(os.devnull):\n        print(base_ID.MODE)",
        {"a": "import base_ID; base_ID.MODE = 'fast'"},
        reason="it changes base_ID.MODE",
    ),
    "an import that patches after the script has run too much to follow": Case(
        "for _ in range(6000): eval('1')\nimport a_ID",
        {"a": "import base_ID; base_ID.MODE = 'fast'"},
        reason="it changes base_ID.MODE",
    ),
    "an import that picks up the script's stub": Case(
        "sys.modules['b_ID'] = os; import a_ID; print(a_ID.b_ID.__name__)",
        {"a": "import b_ID", "b": ""},
        reason="it imports b_ID, which the worker has not",
    ),
    "an import that makes a random id": Case(
        "import a_ID", {"a": "import uuid; SESSION = uuid.uuid4().hex; _KEY = f'span-{uuid.uuid4()}'"}, ahead="a"
    ),
    "an import that picks up the script's random id": Case(
        "import uuid; base_ID.RUN = uuid.uuid4().hex; import a_ID; print(len(a_ID.RUN))",
        {"a": "from base_ID import RUN"},
        reason="a_ID differs from the worker's",
    ),
    "an import that fails without the script": Case(
        "import shlex; shlex.extra = 1; import a_ID",
        {"a": "from shlex import extra"},
        reason="it failed with ImportError",
    ),
    "an import that crashes without the script": Case(
        "sys.ready = 1; import a_ID",
        {"a": "import os, sys; hasattr(sys, 'ready') or os._exit(1)"},
        reason="a spare has died of it",
    ),
    "an import that starts a process": Case(
        "import a_ID; print(a_ID.child.communicate(b'text')[0])",
        {"a": "from subprocess import PIPE, Popen; child = Popen(['cat'], stdin=PIPE, stdout=PIPE)"},
        reason="it leaves a process behind",
    ),
    "an import that takes too much memory": Case(
        "import a_ID",
        {"a": "data = b'x' * (40 << 20)"},
        env={"SEAMARK_SPARE_MEGABYTES": "20"},
        reason="the imports take more than 20 MB",
    ),
}
BASE = "MODE = 'slow'\nRUN = ''\ndef mode(): return MODE\nclass Thing:\n    def f(self): return 'plain'"


class Job:
    """The files of one script, and its workers in one slot."""

    def __init__(self, session: Session, case: Case, rank: int = 0) -> None:
        self.session, self.rank, self.slot = session, rank, f"rank{rank}"
        self.env = {"RANK": str(rank), **site(session.directory), **case.env}
        self.lives = 0
        for name, source in {"base": BASE, **case.installed}.items():
            self.write(f"site-packages/{name}_ID.py", source)
        for name, source in case.own.items():
            self.write(f"{name}_ID.py", source)
        self.argv = [self.write("script_ID.py", BEGIN + dedent(case.script))]

    def write(self, name: str, source: str) -> str:
        return self.session.script(source.replace("_ID", f"_{self.rank}x"), name.replace("_ID", f"_{self.rank}x"))

    async def run(self, env: dict[str, str] | None = None, **options: object) -> tuple[str, str]:
        """The packages that the worker had before its script, and the rest of its output."""
        self.lives += 1
        self.session.log(self.slot).unlink(missing_ok=True)
        exited, output = await self.session.run(
            self.slot, *self.argv, incarnation=str(self.lives), env=self.env | (env or {}), **options
        )
        assert exited.status == 0, output
        lines = output.splitlines(keepends=True)
        # What the imports ahead have printed comes before the script's first line.
        first = next(line for line in lines if line == "\n" or "base" in line.split())
        lines.remove(first)
        return first.strip(), "".join(lines)

    def under_python(self, env: dict[str, str]) -> str:
        done = subprocess.check_output(
            [sys.executable, *self.argv], env=environment() | self.env | env, cwd=self.session.directory, text=True
        )
        return done.partition("\n")[2]

    async def warm(self, times: int = 1) -> None:
        line = f"the spare of rank {self.rank} has"
        await until(lambda: keeper_log(self.session).count(line) >= times, "the spare's imports", 90.0)


def site(directory: Path) -> dict[str, str]:
    (directory / "site-packages").mkdir(exist_ok=True)
    return {"PYTHONPATH": str(directory / "site-packages")}


def keeper_log(session: Session) -> str:
    return (session.directory / "keeper.log").read_text()


def keeper_with_site(directory: Path, *preload: str):
    return keeper(directory, preload=preload or ["json"], env=environment(**site(directory)))


def play(scenario: Coroutine[Any, Any, None]) -> None:
    """Spares give way to other processes, so a busy machine needs the whole timeout of a test."""
    asyncio.run(scenario)


async def run_and_warm(session: Session, jobs: list[Job]) -> list[str]:
    """The outputs of the first workers, when their spares are ready."""
    # A keeper keeps no more spares than it has had workers at once.
    waits = session.script("import signal; signal.pause()")
    for job in jobs:
        await session.start(job.slot, waits, incarnation="0", env=job.env)
    await session.client.stop(0, final=False)
    for _ in jobs:
        await session.next_exit()
    outputs = [(await job.run())[1] for job in jobs]
    for job in jobs:
        await job.warm()
    return outputs


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory: pytest.TempPathFactory) -> dict[str, tuple[str, str, str, str]]:
    """For each case: what was imported ahead, the output after a restart and under Python, and the keeper's log."""
    found = {}

    async def scenario() -> None:
        # A real keeper gets random with torch. If a script loads it first, its generator counts as the script's.
        async with keeper_with_site(tmp_path_factory.mktemp("k"), "json", "random") as session:
            jobs = {name: Job(session, case, rank) for rank, (name, case) in enumerate(CASES.items())}
            await run_and_warm(session, list(jobs.values()))
            # A restart of all ranks begins with this.
            assert await session.client.stop(0, final=False) == []
            for name, job in jobs.items():
                env, log = CASES[name].at_restart, keeper_log(session).replace(f"_{job.rank}x", "_ID")
                found[name] = (*await job.run(env), job.under_python(env), log)

    play(scenario())
    return found


@pytest.mark.parametrize("name", CASES)
def test_a_restarted_script_gives_the_result_of_plain_python(
    outcomes: dict[str, tuple[str, str, str, str]], name: str
) -> None:
    ahead, output, expected, log = outcomes[name]
    assert output == expected
    assert ahead.split() == sorted(["base", *CASES[name].ahead.split()]), log
    if CASES[name].reason:
        assert f"spares stop before they import a_ID: {CASES[name].reason}" in log


def test_each_restart_has_a_new_spare_until_the_rank_or_the_script_changes(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper_with_site(directory) as session:
            case = Case("import a_ID; print(a_ID.size)", {"a": "import os; size = os.environ.get('WORLD_SIZE')"})
            job = Job(session, case)
            assert await job.run() == ("", "None\n")
            for life in (1, 2):
                await job.warm(life)
                assert await job.run({"TORCHELASTIC_RESTART_COUNT": str(life)}) == ("a base", "None\n")
            await job.warm(3)
            assert await job.run({"WORLD_SIZE": "3"}) == ("", "3\n")
            await job.warm(4)
            job.write("script_ID.py", f"{BEGIN}os.environ['WORLD_SIZE'] = '4'\n{case.script}")
            assert await job.run({"WORLD_SIZE": "3"}) == ("", "4\n")

    play(scenario())


@pytest.mark.parametrize(
    ("script", "change", "ahead"),
    [
        ("sys.argv.append('more'); import a_ID", "", "a base"),
        ("import a_ID", "touch", "a base"),
        ("import a_ID", "edit", ""),
        ("import a_ID, reads_ID; print(reads_ID.rank)", "", "a base"),
        ("os.environ['OF_RANK'] = os.environ['RANK']; import sets_ID; print(sets_ID.rank)", "", "base"),
    ],
    ids=["plain", "a copy of the script", "another script", "reads the rank", "is prepared by the script"],
)
def test_a_spare_on_a_warm_node_makes_the_imports_that_hold_for_any_rank(
    directory: Path, script: str, change: str, ahead: str
) -> None:
    installed = {
        "a": "NAMES = set(map(str, range(1000)))\nfor name in NAMES: pass",
        "reads": "import os; rank = os.environ.get('RANK')",
        "sets": "import os; rank = os.environ['OF_RANK']",
    }
    (there := directory / "there").mkdir()

    async def scenario() -> None:
        env = environment(**site(directory))
        async with keeper_with_site(directory) as session, keeper(there, preload=["json"], env=env) as warm:
            job = Job(session, Case(script, installed, env={"LOCAL_WORLD_SIZE": "1"}))
            await job.run()
            imports = await session.client.imports()
            assert imports
            if change:
                path = Path(job.argv[0])
                path.write_text(path.read_text() + "#" * (change == "edit"))
            env |= job.env | {"SEAMARK_ADDRESS": f"ipc://{there}/agent"}
            worker = {"argv": job.argv, "cwd": str(directory), "num_threads": 1, "env": env}
            await warm.client.expect_workers([worker], imports)
            while not await warm.client.are_standbys_ready():
                await asyncio.sleep(0.05)
            job.session = warm
            assert await job.run({"RANK": "7"}, cwd=str(directory)) == (ahead, job.under_python({"RANK": "7"}))

    play(scenario())


def test_a_worker_says_so_if_its_script_prepares_an_import_otherwise_than_before(directory: Path) -> None:
    script = """
    os.environ["CACHE"] = os.environ["UNREAD"] = str(os.getpid())
    os.environ["SAME"] = "1"
    if "TORCHELASTIC_RESTART_COUNT" not in os.environ:
        os.environ["FIRST"] = "1"
        sys.path.append("/first")
    import a_ID
    os.environ["SAME"] = str(os.getpid())
    print(__import__)
    """
    reads = "import os; os.environ['CACHE'], os.environ['SAME'], os.environ.get('FIRST')"

    async def scenario() -> None:
        async with keeper_with_site(directory) as session:
            job = Job(session, Case(script, {"a": reads}))
            _, expected = await job.run()
            await job.warm()
            warning, rest = (await job.run({"TORCHELASTIC_RESTART_COUNT": "1"}))[1].split("\n", 1)
            assert warning.startswith("seamark: a_0x was imported in advance, with the CACHE, FIRST, sys.path that")
            assert rest == expected

    play(scenario())


def test_a_spare_that_is_still_importing_is_ended_and_delays_no_worker(directory: Path) -> None:
    stuck = (
        "import pathlib, signal, sys\nif not hasattr(sys, 'ready'): pathlib.Path('importing').touch(); signal.pause()"
    )

    async def scenario() -> None:
        async with keeper_with_site(directory) as session:
            job = Job(session, Case("sys.ready = 1; import a_ID; print('runs')", {"a": stuck}))
            await job.run()
            await until((directory / "importing").exists, "the spare's import")
            spare = await session.spare()
            assert Path(f"/proc/{spare}/oom_score_adj").read_text() == "1000\n"
            assert await job.run() == ("", "runs\n")
            await until(lambda: not running(spare), "the spare's end")

    play(scenario())


def test_an_installed_module_runs_as_main_with_the_priority_of_any_worker(directory: Path) -> None:
    script = "print(__name__, os.nice(0), open('/proc/self/oom_score_adj').read(), signal.pthread_sigmask(0, ()))"

    async def scenario() -> None:
        async with keeper_with_site(directory) as session:
            job = Job(session, Case("", {"main": BEGIN + script}))
            job.argv = ["main_0x"]
            _, expected = await job.run(module=True)
            await job.warm()
            assert await job.run(module=True) == ("base", expected)

    play(scenario())


@pytest.mark.parametrize(("preload", "megabytes"), [(["json"], "0"), ([], "")], ids=["no memory", "no preload"])
def test_nothing_is_recorded_if_the_user_turns_it_off(directory: Path, preload: list[str], megabytes: str) -> None:
    async def scenario() -> None:
        async with keeper(directory, preload=preload) as session:
            script = session.script("import importlib; print(importlib._bootstrap._load_unlocked.__module__)")
            _, output = await session.run("worker", script, env={"SEAMARK_SPARE_MEGABYTES": megabytes})
            assert "keeper" not in output

    play(scenario())


def test_tracebacks_and_warnings_of_imports_are_those_of_plain_python(directory: Path) -> None:
    installed = {"a": "import warnings; warnings.warn('old', stacklevel=2)", "b": "import c_ID", "c": "1 / 0"}
    script = "import traceback; sys.stderr = sys.stdout\nimport a_ID\ntry: import b_ID\nexcept: traceback.print_exc()"

    async def scenario() -> None:
        async with keeper_with_site(directory) as session:
            job = Job(session, Case(script, installed))
            assert (await job.run())[1] == job.under_python({})

    play(scenario())


WITH_TORCH = {
    "variables and CUDA": Case(
        """
        os.environ["OMP_NUM_THREADS"] = "3"
        import a_ID, torch
        torch.manual_seed(1)
        import b_ID, c_ID
        print(a_ID.threads, torch.get_num_threads(), torch.rand(1).item(), os.getenv("PYTORCH_NVML_BASED_CUDA_CHECK"))
        """,
        {
            "a": "import torch; threads = torch.get_num_threads(); torch.cuda.is_available()",
            "b": "import torch; ones = torch.ones(2)",
            "c": "import torch\ntry: torch._C._cuda_init()\nexcept Exception: pass",
        },
        ahead="a b",
    ),
    "an import that draws after the script has seeded": Case(
        "import torch; torch.manual_seed(1); import a_ID; print(torch.rand(1))", {"a": "import torch; torch.rand(1)"}
    ),
    "an import that changes how the script computes": Case(
        "import torch; print(torch.ones(1).dtype); import a_ID",
        {"a": "import torch; torch.set_default_dtype(torch.float64)"},
    ),
    "the seed of auto-resume": Case(
        "import a_ID; print(a_ID.drawn, a_ID.draw())",
        {
            "a": """
            import numpy, random, torch
            def draw(): return random.random(), numpy.random.rand(), torch.rand(1).item()
            drawn = draw()
            """
        },
        ahead="a",
        env={"SEAMARK_AUTO_RESUME": "job"},
    ),
    "a package that keeps functions with hooks": Case(
        "import a_ID; print(a_ID.move is os.rename, a_ID.Files.look is os.stat, a_ID.kept() == (open, os.execv))",
        {
            "a": """
            import os, torch
            move = os.rename
            class Files: look = os.stat
            def kept(functions=(open, os.execv)): return functions
            """
        },
        ahead="a",
        env={"SEAMARK_AUTO_RESUME": "job"},
    ),
    "a script that compiles": Case(
        """
        import torch, torch._dynamo
        print(torch.compile(lambda x: x + 1, backend="eager", fullgraph=True)(torch.ones(1)))
        print(sys.monitoring.get_tool(5))
        """,
        {},
    ),
}


@pytest.mark.long
def test_scripts_with_torch_print_the_same_after_a_restart_and_no_spare_starts_cuda(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper_with_site(directory, "numpy.random", "torch", "torch._dynamo") as session:
            # An ordinary exit frees torch, which takes long.
            cases = [replace(case, script=dedent(case.script) + "\nos._exit(0)") for case in WITH_TORCH.values()]
            jobs = [Job(session, case, rank) for rank, case in enumerate(cases)]
            expected = await run_and_warm(session, jobs)
            assert expected[0].startswith("3 3 ")
            assert expected[-2] == "True True True\n"
            assert expected[-1] == "tensor([2.])\nNone\n"
            found = [await job.run() for job in jobs]
            assert [output for _, output in found] == expected
            assert [ahead for ahead, _ in found[1:]] == ["base", "base", "a base", "a base", "base"]
            if torch_version.cuda:
                assert found[0][0] == "a b base"
                assert "import c_0x: it would start CUDA" in keeper_log(session)

    torch_version = pytest.importorskip("torch.version")
    play(scenario())


RESTARTS = """
import os, signal, sys
print("ahead", "slow" in sys.modules, flush=True)
import slow
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    with open(f"{sys.argv[1]}/pid_{slow.RANK}", "w") as file:
        print(os.getpid(), file=file)
    signal.pause()
assert slow.RANK == os.environ["RANK"]
"""


def test_after_a_kill_each_rank_of_a_job_is_replaced_by_its_own_spare(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", site(tmp_path)["PYTHONPATH"])
    (tmp_path / "site-packages/slow.py").write_text("import os; RANK = os.environ['RANK']")
    (script := tmp_path / "restarts.py").write_text(RESTARTS)
    options = ("--preload", "json", "--nproc-per-node", "2")

    def spares() -> int:
        # Path.rglob fails if the job renames a directory meanwhile.
        logs = glob.glob(f"{tmp_path}/**/keeper.log", recursive=True)
        return sum(Path(log).read_text().count("the spare of rank") for log in logs)

    with standalone(tmp_path / "job", *options, script=script, arguments=(str(tmp_path),), quiet=False) as run:
        wait_for("both spares", lambda: spares() == 2, 90.0)
        os.kill(int((tmp_path / "pid_1").read_text()), signal.SIGKILL)
        assert run.finish(60.0) == 0, run.text()
        assert re.findall(r"ahead (\w+)", run.text()) == ["False", "False", "True", "True"]


REAL_PACKAGES = """
import os, signal, sys, warnings
print("ahead", all(name in sys.modules for name in ("boto3", "lightning", "transformers.trainer")), flush=True)
warnings.filterwarnings("ignore")
import torch

@torch.no_grad()
def evaluate(): pass

import boto3, lightning
from transformers import Trainer
assert boto3.compat.rename_file is os.rename
compiled = torch.compile
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    print("pid", os.getpid(), flush=True)
    signal.pause()
"""


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_spare_imports_the_packages_of_a_real_training(tmp_path: Path) -> None:
    (script := tmp_path / "real.py").write_text(REAL_PACKAGES)

    def log() -> str:
        return "".join(Path(each).read_text() for each in glob.glob(f"{tmp_path}/**/keeper.log", recursive=True))

    with standalone(tmp_path / "job", "--auto-resume", "--verbose", script=script, quiet=False) as run:
        wait_for("the spare", lambda: "the spare of rank" in log() or "spares stop" in log(), 240.0)
        assert "spares stop" not in log()
        os.kill(int(re.findall(r"pid (\d+)", run.text())[-1]), signal.SIGKILL)
        assert run.finish(60.0) == 0, run.text()
        assert re.findall(r"ahead (\w+)", run.text()) == ["False", "True"]


COMPILES = """
import os, signal, sys, tempfile
if sys.argv[1] == "True":
    import torch
    from torch._dynamo.utils import counters
    torch.compile(lambda x: x.sin() + 1)(torch.ones(8))
    print("cached", counters["inductor"]["fxgraph_cache_hit"])
else:
    mark = os.path.join(tempfile.gettempdir(), "mark")
    print("cached", int(os.path.exists(mark)))
    open(mark, "w").close()
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    os.kill(os.getpid(), signal.SIGKILL)
os._exit(0)
"""


@pytest.mark.proof
def test_the_cache_of_torch_compile_outlives_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The short form looks only at the directory that has the cache, because a compilation takes half a minute."""
    monkeypatch.delenv("TORCHINDUCTOR_CACHE_DIR", raising=False)
    script = tmp_path / "compiles.py"
    script.write_text(COMPILES)
    options = () if proofs.is_long else ("--preload", "json")
    with standalone(tmp_path, *options, script=script, arguments=(str(proofs.is_long),), quiet=False) as run:
        assert run.finish(proofs.size(90, 600)) == 0
        assert [line.split()[-1] for line in run.text().splitlines() if "cached " in line] == ["0", "1"]


KILLS_WHEN_WARM = """
import glob, os, runpy, sys, time
print("ahead", "transformers.trainer" in sys.modules, flush=True)
logs = os.path.join(os.path.dirname(__file__), "**", "keeper.log")

def kill(pid, number, plain=os.kill):
    while number and not any("the spare of rank" in open(log).read() for log in glob.glob(logs, recursive=True)):
        time.sleep(0.5)
    plain(pid, number)

os.kill = kill
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


@pytest.mark.long
def test_a_trainer_has_the_bits_of_torchrun_after_a_spare_has_imported_transformers(tmp_path: Path) -> None:
    (script := tmp_path / "kills_when_warm.py").write_text(KILLS_WHEN_WARM)
    options = ("--auto-resume",)
    arguments = (str(WITH_FAULTS), str(tmp_path / "out"), "backward:8", str(WITH_TRANSFORMERS))
    with standalone(tmp_path, *options, script=script, arguments=arguments, quiet=False) as run:
        assert run.finish(600.0) == 0, run.text()
        assert re.findall(r"ahead (\w+)", run.text()) == ["False", "True"]
        record_report(run)
    check_same_training(tmp_path / "out", train_plainly(tmp_path / "plain", [WITH_TRANSFORMERS], ranks=1), ranks=1)

"""After a resume, a rotated log and its copies are those of plain Python. One rank, without daemons."""

import gzip

import pytest

from support.trials import ABORTED, KILLED, read, write

# The forward pass is a moment for a kill, between a step's write and the next snapshot. So a step has three moments.
MOMENT = "torch.no_grad()(model[0])(torch.ones(4))"
LINE = "f'{4 * epoch + step} '.ljust(99, '.')"
STEP = f"log.error({LINE}); {MOMENT}"
RARE = {"rare": True, "variables": {"SEAMARK_MAX_OVERHEAD": "0.0001"}}
"""Only the first steps get snapshots."""
COMPRESSES = """
import gzip
def compress(source, target):
    Path(target).write_bytes(gzip.compress(Path(source).read_bytes()))
    os.remove(source)
handler.namer, handler.rotator = lambda name: name + '.gz', compress
"""


def handler(options="maxBytes=450, backupCount=3"):
    return (
        "import logging.handlers; log = logging.getLogger('a'); log.propagate = False\n"
        f"log.addHandler(handler := logging.handlers.RotatingFileHandler('a.log', {options}))\n"
    )


def logs_in(home):
    contents = {path.name: path.read_bytes() for path in home.glob("a.*")}
    return {
        name: (gzip.decompress(content) if name.endswith(".gz") else content).replace(b".", b"").split()
        for name, content in contents.items()
    }


@pytest.fixture
def check(trial, tmp_path, script):
    """Kills the script, lets it finish, and compares its logs. ``falls`` is a part of the reason for a replay."""

    def run(*kills, before=None, after_kills=None, falls=""):
        plain, out = tmp_path / "plain", tmp_path / "run"
        for home in (plain, out) if before else ():
            home.mkdir()
            before(home)
        assert trial(plain, script, resumes=False) == 0, read(plain)
        assert [trial(out, script, kill_at=moment, **RARE) for moment in kills] == [KILLED] * len(kills), read(out)
        if after_kills:
            after_kills(out)
        if trial(out, script, **RARE, restarts_freely=True):
            assert falls, read(out)
            assert trial(out, script, **RARE) == 0, read(out)
        assert logs_in(out) == logs_in(plain), read(out)
        assert not list(out.glob("_seamark*"))
        assert ("falls back" in read(out)) == bool(falls), read(out)
        assert falls in read(out), read(out)

    return run


@pytest.mark.parametrize("kills", [(27, 12), (27, 21)], ids=str)
def test_a_log_is_rotated_at_the_same_lines_after_a_rollback(check, script, kills):
    write(script, handler(), step=STEP)
    check(*kills)


HANDLERS = {
    "the open part is deleted": handler("maxBytes=450, backupCount=1"),
    "all parts are deleted": handler("maxBytes=250, backupCount=2"),
    "the number is before the suffix": handler() + "handler.namer = lambda name: name.replace('.log', '') + '.log'",
    "the setup code writes lines": handler() + "for _ in range(5): log.error('setup'.ljust(99, '.'))",
    "the setup code rotates": handler("maxBytes=450, backupCount=9") + "log.error('setup'); handler.doRollover()",
}


@pytest.mark.long
@pytest.mark.parametrize("set_up", HANDLERS.values(), ids=HANDLERS)
def test_the_rotations_of_a_handler_are_taken_back(check, script, set_up):
    write(script, set_up, step=STEP)
    check(33, 24)


@pytest.mark.long
@pytest.mark.parametrize("options", ["backupCount=9", "backupCount=9, delay=True"])
def test_a_log_that_is_rotated_after_each_epoch(check, script, options):
    write(script, handler(options), step=STEP, end="handler.doRollover()")
    check(25)


@pytest.mark.long
def test_a_log_whose_copies_count_upwards(check, script):
    step = f"print({LINE}, file=open('a.log', 'a'), flush=True); {MOMENT}"
    write(script, step=step, end="os.rename('a.log', f'a.log.{epoch}')")
    check(25)


def leave_earlier_logs(home):
    for name in ("a.log", "a.log.1"):
        (home / name).write_text(name.ljust(99, ".") + "\n")


@pytest.mark.long
def test_the_copies_of_an_earlier_run_get_their_numbers_back(check, script):
    write(script, handler("maxBytes=450, backupCount=9"), step=STEP)
    check(27, before=leave_earlier_logs)


def remove_deleted_copies(out):
    links = list(out.rglob("_seamark.rotated-*"))
    assert links
    for link in links:
        link.unlink()


def test_the_run_is_replayed_if_the_open_part_is_gone(check, script):
    write(script, handler("maxBytes=450, backupCount=1"), step=STEP)
    check(33, after_kills=remove_deleted_copies, falls="a.log, which rotation has deleted")


@pytest.mark.long
def test_the_run_is_replayed_if_the_open_part_is_compressed(check, script):
    write(script, handler("maxBytes=450, backupCount=9") + COMPRESSES, step=STEP)
    check(27, falls="a.log, which rotation has deleted or compressed")


@pytest.mark.long
def test_a_replay_begins_with_the_logs_of_an_earlier_run(check, script):
    # No snapshot holds the content of a pipe.
    set_up = handler("maxBytes=450, backupCount=9") + "pipe = os.pipe(); os.write(pipe[1], bytes(range(12)))"
    write(script, set_up, step=f"model[-1].bias.data += os.read(pipe[0], 1)[0]; {STEP}")
    check(27, before=leave_earlier_logs, falls="the resumed run differs")


@pytest.mark.long
def test_a_rotated_log_keeps_its_lines_if_a_resume_is_refused_for_an_edit(trial, check, script):
    def edit_and_undo(out):
        assert trial(out, script, ends_job=True) == 0
        original = script.read_text()
        script.write_text(original.replace("square()", "abs()"))
        assert trial(out, script, **RARE) == ABORTED, read(out)
        script.write_text(original)

    # The first repeated step rotates the log.
    write(script, handler("maxBytes=350, backupCount=3"), step=STEP)
    check(24, after_kills=edit_and_undo)


def test_a_line_of_the_user_stays_in_a_log_that_is_rotated_back(trial, tmp_path, script):
    write(script, handler(), step=STEP)
    out = tmp_path / "run"
    assert trial(out, script, kill_at=24, **RARE) == KILLED
    with open(out / "a.log", "a") as log:
        log.write("remark\n")
    assert trial(out, script, **RARE) == 0, read(out)
    lines = [line for _, part in sorted(logs_in(out).items(), reverse=True) for line in part]
    lines.remove(b"remark")
    assert list(map(int, lines)) == list(range(12))
    assert len(logs_in(out)["a.log"]) == 4

"""Which errors in the kernel's log count against a node. A plain file stands for the log."""

from __future__ import annotations

import asyncio
import signal
from contextlib import closing
from pathlib import Path

import pytest

from seamark._protocol.messages import WorkerExited
from seamarkd.agent.health import HealthChecks
from seamarkd.agent.host import availability
from seamarkd.agent.host.xids import XidWatch, own_addresses, xid_problem
from seamarkd.agent.rules.core import Agent

DRIVERS = "sys/bus/pci/drivers"
FELL_OFF = "4,812,9012345,-;NVRM: Xid (PCI:0000:3b:00): 79, pid=2971, name=python, GPU has fallen off the bus.\n"
PROBLEM = "GPU 0000:3b:00 had Xid 79, it has fallen off the bus: reset or replace it, then run seamark undrain"


@pytest.mark.parametrize(
    ("error", "counts"),
    [
        *((f"{number}, pid=1, name=python", True) for number in (48, 62, 64, 74, 79, 95, 119, 120, 140)),
        *((f"{number}, pid=1, name=python", True) for number in (46, 110, 136, 143, 151, 156, 158)),
        *((f"{number}, pid=1, name=python", False) for number in (13, 31, 43, 45, 63, 92, 94, 109, 155, 790)),
        ("149, NETIR_INT  Fatal   XC0 i0 Link -1", True),
        ("145, RLW_SRC_TRACK Nonfatal XC0 i0 Link 02", False),
        ("154, GPU recovery action changed from 0x0 (None) to 0x1 (GPU Reset Required)", True),
        ("154, GPU recovery action changed from 0x1 (GPU Reset Required) to 0x0 (None)", False),
    ],
)
@pytest.mark.parametrize("instance", ["", " GPU-I:05", " GPU-I:05 GPU-CI:00"])
def test_only_errors_of_the_hardware_count(error: str, counts: bool, instance: str) -> None:
    assert bool(xid_problem(f"NVRM: Xid (PCI:0000:3b:00{instance}): {error}", {"0000:3b:00"})) is counts


@pytest.mark.parametrize(
    ("error", "problem"),
    [
        ("20034, Fatal, Link 30 LTSSM Fault Up", "NVSwitch 0000:05:00 had SXid 20034, a fatal error"),
        ("20034, Severity 1 Engine instance 30 Sub-engine instance 00", ""),
        ("12028, Non-fatal, Link 32 egress non-posted PRIV error (First)", ""),
        ("00079, Non-fatal, with the number of an Xid", ""),
    ],
)
def test_only_fatal_errors_of_a_switch_count(error: str, problem: str) -> None:
    line = f"nvidia-nvswitch0: SXid (PCI:0000:05:00.0): {error}"
    assert xid_problem(line, {"0000:05:00"}).partition(": reset")[0] == problem
    assert xid_problem(line, {"0000:3b:00"}) == ""


@pytest.mark.parametrize(
    ("first", "visible", "expected"),
    [
        ("forbidden", None, {"1a", "3b"}),
        ("forbidden", "1", {"3b"}),
        ("forbidden", "GPU-1a", {"1a"}),
        ("forbidden", "MIG-77", {"3b"}),
        ("forbidden", "", set()),
        ("hidden", None, {"1a", "3b"}),
        ("usable", None, {"0c", "1a", "3b", "05"}),
        ("usable", "0,1", {"0c", "1a"}),
    ],
)
def test_only_the_gpus_of_this_node_count_and_the_switches_if_it_has_all(
    tmp_path: Path, first: str, visible: str | None, expected: set[str]
) -> None:
    assert own_addresses({}, tmp_path) is None
    for name in ("dev", "proc/driver/nvidia/capabilities/gpu2/mig/gi1", f"{DRIVERS}/nvidia-nvswitch/0000:05:00.0"):
        (tmp_path / name).mkdir(parents=True)
    for minor, bus in enumerate(("0c", "1a", "3b")):
        (tmp_path / f"{DRIVERS}/nvidia/0000:{bus}:00.0").mkdir(parents=True)
        if minor or first != "hidden":
            file = tmp_path / f"proc/driver/nvidia/gpus/0000:{bus}:00.0/information"
            file.parent.mkdir(parents=True)
            file.write_text(f"Model: \t H100\nGPU UUID: \t GPU-{bus}-7\nDevice Minor: \t {minor}\n")
        if minor or first == "usable":
            (tmp_path / f"dev/nvidia{minor}").touch()
    found = own_addresses({} if visible is None else {"CUDA_VISIBLE_DEVICES": visible}, tmp_path)
    assert found == {f"0000:{bus}:00" for bus in expected}
    assert xid_problem(FELL_OFF, found) == (PROBLEM if "3b" in expected else "")


def test_a_log_that_can_not_be_read_is_no_problem(tmp_path: Path) -> None:
    with closing(XidWatch(None, tmp_path / "missing")) as watch:
        assert watch.problem() == ""


def test_a_crash_finds_a_new_xid_and_an_undrain_forgets_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = tmp_path / "kmsg"
    log.write_text(FELL_OFF)
    monkeypatch.setattr(availability, "KERNEL_LOG", log)
    monkeypatch.setattr(availability, "SHORTEST_PAUSE", 0.0)
    monkeypatch.setattr(availability, "own_addresses", lambda _: None)
    node = Agent("here", lambda: "i").node

    async def scenario() -> None:
        rounds: asyncio.Queue[str] = asyncio.Queue()
        health = HealthChecks(("gpu",), interval=3_600.0)
        checks = availability.Availability(node, lambda _: rounds.put_nowait(node.unhealthy), health, tmp_path / "d")
        assert node.unhealthy == "", "the default check does not delay the first job"
        checking = asyncio.create_task(checks.check())
        async with asyncio.timeout(120.0):
            assert await rounds.get() == "", "the error is older than the agent"
            with log.open("a") as file:
                file.write(FELL_OFF)
            checks.sent(WorkerExited(0, "j", 0, "j/0", "i", -signal.SIGSEGV, False, False, False, "", "/log", [], 0))
            assert await rounds.get() == f"gpu: {PROBLEM}"
            node.undrain()
            checks.changed()
            assert await rounds.get() == ""
        checking.cancel()

    asyncio.run(scenario())

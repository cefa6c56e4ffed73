"""The errors that NVIDIA's driver writes into the kernel's log (Xids, and SXids of NVSwitches) about the hardware.

NVML keeps no list of past errors, so the agent reads the log itself; such a read never blocks. Where the log may not be
read, the check ``gpu`` still learns from NVML whether a GPU needs a reset.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Collection, Mapping
from pathlib import Path

from seamarkd.agent.host.gpus import usable_gpus
from seamarkd.config.slots import NVIDIA_VARIABLES, named_gpus

OF_HARDWARE = {
    46: "it has stopped processing",
    48: "a double-bit error in its memory",
    62: "its micro-controller has halted",
    64: "a row of its memory could not be remapped",
    74: "an NVLink error",
    79: "it has fallen off the bus",
    95: "an uncontained error in its memory",
    110: "a security fault",
    119: "its GPU System Processor (GSP) does not respond",
    120: "an error in its GPU System Processor (GSP)",
    136: "link training failed",
    140: "an unrecovered error in its memory",
    143: "it could not be initialized",
    151: "key rotation failed",
    156: "a part of it was retired",
    158: "a fatal timeout",
}
"""The Xids that indicate a hardware failure, with their descriptions.

These are the Xids for which NVIDIA's catalog recommends a reset or reboot, except for two that also occur on healthy
GPUs: 109, caused by programs, and 155, caused by a link going to sleep. Whenever the driver itself requires a reset, it
also logs Xid 154.
"""
OF_NEW_NVLINKS = range(144, 151)
"""The Xids of newer NVLink generations. Their log line says whether the error is fatal."""
RECOVERY_ACTION = 154
MOST_RECORDS = 50_000
"""The maximum number of records read in one scan of the kernel log. Some drivers log endlessly."""
RECORD_BYTES = 8_192

# With MIG, the numbers of the instances follow the address.
_XID = re.compile(r"\b(S?Xid) \(PCI:([0-9a-f]{4,}:[0-9a-f]{2}:[0-9a-f]{2})[^)]*\): (\d{1,5})\b(.*)", re.IGNORECASE)


def xid_problem(line: str, addresses: Collection[str] | None) -> str:
    """Describes the hardware error in a kernel log line, or returns an empty string.

    Only devices with these PCI ``addresses`` count; None selects all devices.
    """
    found = _XID.search(line)
    if found is None or (addresses is not None and found[2].lower() not in addresses):
        return ""
    kind, number, rest = found[1], int(found[3]), found[4]
    if kind == "SXid":
        device, what = "NVSwitch", "a fatal error" if rest.startswith(", Fatal") else ""
    elif number in OF_NEW_NVLINKS and re.search(r"\bFatal\b", rest):
        device, what = "GPU", "a fatal NVLink error"
    elif number == RECOVERY_ACTION and re.search(r"\bto 0x\w+ \([^)]*(Reset|Reboot)", rest):
        device, what = "GPU", "it needs a reset or a reboot"
    else:
        device, what = "GPU", OF_HARDWARE.get(number, "")
    return what and f"{device} {found[2]} had {kind} {number}, {what}: reset or replace it, then run seamark undrain"


def own_addresses(environ: Mapping[str, str], root: Path = Path("/")) -> set[str] | None:
    """The PCI addresses of the GPUs and NVSwitches that this process uses; None if the driver does not tell.

    The log is that of the whole host, also in a container, and under Slurm.
    """
    names = named_gpus(environ, NVIDIA_VARIABLES)
    if not any(root.glob("proc/driver/nvidia/gpus/*")):
        return None if names is None else set()
    # Only NVML knows to which GPU a MIG device belongs, and the agent does not load it.
    has_mig = any(name.startswith("MIG-") for name in names or ())
    own = {
        gpu.address
        for number, gpu in enumerate(usable_gpus(root))
        if is_selected(names, number, gpu.uuid) or (has_mig and gpu.is_divided)
    }
    # An error of a switch may concern only the link to the GPU of another job. A GPU that it hits has its own Xid.
    drivers = root / "sys/bus/pci/drivers"
    if own and own == {path.name for path in drivers.glob("nvidia/*:*")}:
        own |= {path.name for path in drivers.glob("nvidia-nvswitch/*:*")}
    return {address.rpartition(".")[0].lower() for address in own}


def is_selected(names: Collection[str] | None, number: int, *uuids: str) -> bool:
    """Whether a ``CUDA_VISIBLE_DEVICES``-style list selects this GPU by index or UUID prefix. None selects all."""
    return names is None or any(name == str(number) or any(uuid.startswith(name) for uuid in uuids) for name in names)


class XidWatch:
    """Follows the kernel log and remembers the first hardware Xid since construction or the last ``forget``.

    Args:
        addresses: as for ``xid_problem``.
        path: the kernel's log.
    """

    def __init__(self, addresses: Collection[str] | None, path: Path) -> None:
        self._addresses = addresses
        self._problem = ""
        self._descriptor: int | None = None
        with contextlib.suppress(OSError):
            self._descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        self.forget()

    def forget(self) -> None:
        """Ignores the errors so far. The log keeps them also after a reset of the GPU."""
        self._problem = ""
        if self._descriptor is not None:
            with contextlib.suppress(OSError):
                os.lseek(self._descriptor, 0, os.SEEK_END)

    def problem(self) -> str:
        """Reads new kernel log records. Returns the first hardware error, or an empty string."""
        for _ in range(MOST_RECORDS):
            if self._problem or self._descriptor is None:
                break
            try:
                lines = os.read(self._descriptor, RECORD_BYTES).decode(errors="replace").splitlines()
            except BrokenPipeError:
                continue  # the kernel has overwritten records that were not read yet
            except OSError:
                break
            if not lines:
                break
            self._problem = next(filter(None, (xid_problem(line, self._addresses) for line in lines)), "")
        return self._problem

    def close(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

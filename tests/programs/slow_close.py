"""``slow_close.py FILE RELEASE``: makes FILE a FUSE file whose close holds up an exiting process until RELEASE exists.

It stands in for a GPU's driver, which unpins the memory of a killed process before that process is gone.
"""

import ctypes
import errno
import os
import struct
import sys
import time
from pathlib import Path

GETATTR, OPEN, RELEASE, FLUSH, INIT, INTERRUPT = 3, 14, 18, 25, 26, 36
PF_EXITING = 4
ANSWERS = {
    INIT: struct.pack("<IIIIHHI", 7, 22, 0, 0, 0, 0, 4096),
    GETATTR: struct.pack("<QII6Q3I5I8x", 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0o100644, 1, 0, 0, 0),
    OPEN: bytes(16),
    RELEASE: b"",
    FLUSH: b"",
}


def is_exiting(pid):
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[6]) & PF_EXITING


device = os.open("/dev/fuse", os.O_RDWR)
options = f"fd={device},rootmode=100644,user_id=0,group_id=0"
assert ctypes.CDLL(None).mount(b"driver", os.fsencode(sys.argv[1]), b"fuse", 0, options.encode()) == 0
print("mounted", flush=True)
while True:
    _, kind, request, _, _, _, pid = struct.unpack_from("<IIQQIII", os.read(device, 1 << 20))
    while kind == FLUSH and is_exiting(pid) and not os.path.exists(sys.argv[2]):
        time.sleep(0.05)
    if kind != INTERRUPT:
        answer = ANSWERS.get(kind, b"")
        error = 0 if kind in ANSWERS else -errno.ENOSYS
        os.write(device, struct.pack("<IiQ", 16 + len(answer), error, request) + answer)

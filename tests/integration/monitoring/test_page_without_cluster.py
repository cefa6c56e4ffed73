"""The page shows a standalone job with its logs, and outlives it."""

import contextlib
import http.client
import re
import sys

from support.buckets import free_ports, running
from support.spot_machines import Machine
from support.standalone import wait_for


def test_the_page_follows_a_standalone_job(tmp_path, monkeypatch):
    monkeypatch.setenv("EPOCHS", "12")
    (port,) = free_ports(1)

    def page(path="/"):
        with contextlib.suppress(OSError), contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as web:
            web.request("GET", path)
            return web.getresponse().read().decode()
        return ""

    command = sys.executable, "-c", "from seamarkd.web.main import main; main()", "--address", f"127.0.0.1:{port}"
    with Machine(str(tmp_path), ranks=1) as machine, running(*command, env=machine.env):
        machine.train(3)
        wait_for("the job on the page", lambda: "Everything works" in page())
        job = re.search(r'href="(/jobs/[^"]+)"', page())[1]
        assert "running" in page(job)
        assert "STEP" in page(f"{job}/logs/0")
        machine.preempt()
        wait_for("the end on the page", lambda: "Nothing runs here" in page())
        assert "No job and no cluster is running" in page(job)

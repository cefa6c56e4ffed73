"""The links to the deleted copies of a rotated log."""

import socket

from seamark._auto.files.aside import Aside
from seamark._auto.files.journal import Journal
from seamark._auto.files.log_copies import LogCopies
from seamark._auto.record.events import RunRecord


def test_the_end_of_a_run_removes_the_links_that_another_host_has_left_in_the_working_directory(tmp_path, monkeypatch):
    record = RunRecord({".": str(tmp_path)})
    (copy := tmp_path / "a.log.1").write_text("a line\n")
    for links, host in enumerate(("first", "second"), 1):
        monkeypatch.setattr(socket, "gethostname", lambda host=host: host)
        copies = LogCopies(record, Journal([]), Aside(record))
        copies.before_deletion(str(tmp_path / "a.log"), str(copy))
        assert copy.stat().st_nlink == 1 + links
    copies.finish()
    assert list(tmp_path.iterdir()) == [copy]

"""How many chunks an upload sends at a time."""

from types import SimpleNamespace

from seamark._objects import chunks


def test_an_upload_uses_all_connections_only_once_a_chunk_has_shown_the_speed(monkeypatch):
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 4)
    running = set()
    most_before = {}

    def begin_put(key, _):
        running.add(key)

        def wait():
            most_before[key] = len(running)
            running.remove(key)

        return wait

    store = SimpleNamespace(begin_put=begin_put, is_cancelled=bool)
    chunks.upload(store, "file", b"header", [bytes(80)])
    assert not running
    assert most_before["file/000000"] == chunks.FIRST_IN_FLIGHT
    assert most_before["file/000001"] == max(most_before.values()) == chunks.IN_FLIGHT

"""A stand-in for W&B's server on the loopback interface. It keeps the rows and the summary that the client uploads."""

from __future__ import annotations

import contextlib
import gzip
import json
import re
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

QUIET_WANDB = {
    "WANDB_ERROR_REPORTING": "false",
    "WANDB_X_DISABLE_STATS": "true",
    "WANDB_X_DISABLE_META": "true",
    "WANDB_X_DISABLE_MACHINE_INFO": "true",
    "WANDB_X_STATS_COREWEAVE_METADATA_BASE_URL": "http://127.0.0.1:1",
}
"""Without these, W&B may report errors to its makers, and ask a cloud's metadata service about the host."""
PROJECT = {"id": "p", "name": "p", "entity": {"id": "e", "name": "e"}}


@dataclass
class StoredRun:
    lines: list[str] = field(default_factory=list)
    summary: str = "{}"
    config: str = "{}"

    def shown(self) -> tuple[list[dict], dict]:
        """The rows and the summary, without the values that depend on the clock."""
        rows = [json.loads(line) for line in self.lines]
        summary = {key: value for key, value in json.loads(self.summary).items() if not key.startswith("_")}
        return [{key: row[key] for key in row.keys() - {"_runtime", "_timestamp"}} for row in rows], summary


class WandbServer(ThreadingHTTPServer):
    """With ``most_rows``, the uploads beyond that many rows of a run get lost, as if the client had not sent them."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.variables = QUIET_WANDB | {"WANDB_MODE": "online", "WANDB_BASE_URL": self.url, "WANDB_API_KEY": "0" * 40}
        self.runs: dict[str, StoredRun] = {}
        self.most_rows: int | None = None

    def handle_error(self, request, client_address) -> None:
        """A killed client leaves broken connections."""

    def upload(self, name: str, files: dict) -> None:
        run = self.runs[name]
        if history := files.get("wandb-history.jsonl"):
            start = history["offset"]
            run.lines[start : start + len(history["content"])] = history["content"]
        if self.most_rows is not None:
            del run.lines[self.most_rows :]
        elif summary := files.get("wandb-summary.json"):
            run.summary = summary["content"][-1]

    def query(self, operation: str, given: dict) -> dict:
        name = given.get("name") or given.get("id")
        if operation == "UpsertBucket":
            run = self.runs.setdefault(name, StoredRun())
            run.config = given.get("config") or run.config
            return {"upsertBucket": {"bucket": self._described(name), "inserted": True}}
        if operation == "RunResumeStatus":
            return {"model": PROJECT | {"bucket": self._described(name) if name in self.runs else None}}
        if operation == "CreateRunFiles":
            files = [{"name": each, "uploadUrl": f"{self.url}/upload"} for each in given["files"]]
            return {"createRunFiles": {"runID": given["run"], "uploadHeaders": [], "files": files}}
        viewer = {"id": "u", "entity": "e", "username": "u", "flags": "{}", "teams": {"edges": []}}
        return {"viewer": viewer, "serverInfo": {"features": []}, "project": {"run": {"stopped": False}}}

    def _described(self, name: str) -> dict:
        run = self.runs[name]
        return {
            **dict.fromkeys(["id", "name", "displayName"], name),
            **dict.fromkeys(["logLineCount", "eventsLineCount"], 0),
            "project": PROJECT,
            "config": run.config,
            "wandbConfig": '{"t": 1}',
            "summaryMetrics": run.summary,
            "historyLineCount": len(run.lines),
            "historyTail": json.dumps(run.lines[-1:]),
            "eventsTail": "[]",
            "tags": [],
        }


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self._body()
        request = json.loads(gzip.decompress(body) if self.headers["Content-Encoding"] == "gzip" else body)
        answer = {}
        if self.path.endswith("/file_stream"):
            self.server.upload(self.path.split("/")[-2], request.get("files", {}))
        elif operation := re.search(r"(?:query|mutation)\s+(\w+)", request.get("query", "")):
            answer["data"] = self.server.query(operation[1], request.get("variables") or {})
        self._answer(answer)

    def do_PUT(self) -> None:
        self._body()
        self._answer({})

    def _body(self) -> bytes:
        return self.rfile.read(int(self.headers["Content-Length"] or 0))

    def _answer(self, answer: dict) -> None:
        data = json.dumps(answer).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_) -> None:
        pass


@contextlib.contextmanager
def wandb_server() -> Iterator[WandbServer]:
    with WandbServer() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()

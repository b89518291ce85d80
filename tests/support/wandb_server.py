"""As much of a W&B server as the real client needs to create, resume and sync a run, on the loopback interface."""

from __future__ import annotations

import gzip
import json
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

_PROJECT = {"id": "project", "name": "project", "entity": {"id": "team", "name": "team"}}
_VIEWER = {"id": "user", "entity": "team", "username": "user", "flags": "{}", "teams": {"edges": []}}


class WandbServer(ThreadingHTTPServer):
    """`runs` has the rows of each run by their offsets, `uploads` the files by name, and `deleted` ids to refuse."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.runs: dict[str, dict[int, str]] = {}
        self.uploads: dict[str, bytes] = {}
        self.deleted: set[str] = set()

    def list_epochs(self) -> list[list[float]]:
        """The epochs that each run has."""
        return [[row["epoch"] for row in map(json.loads, run.values()) if "epoch" in row] for run in self.runs.values()]

    def answer(self, query: str, variables: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        """The status and the content of the reply to a GraphQL request."""
        name = variables.get("name") or variables.get("id")
        data: dict[str, Any] = {"viewer": _VIEWER}
        if "upsertBucket" in query:
            if name in self.deleted:
                return 409, {"errors": [{"message": f"run {name} was previously created and deleted"}]}
            self.runs.setdefault(name, {})
            data = {"upsertBucket": {"bucket": {"id": name, "name": name, "displayName": name, "project": _PROJECT}}}
        elif "RunResumeStatus" in query:
            data = {"model": {**_PROJECT, "bucket": self._describe(name) if name in self.runs else None}}
        elif "createRunFiles" in query:
            files = [{"name": file, "uploadUrl": f"{self.url}/{file}"} for file in variables["files"]]
            data = {"createRunFiles": {"runID": "run", "uploadHeaders": [], "files": files}}
        return 200, {"data": data}

    def _describe(self, name: str) -> dict[str, Any]:
        rows = list(self.runs[name].values())
        counts = {"historyLineCount": len(rows), "eventsLineCount": 0, "logLineCount": 0}
        tails = {"historyTail": json.dumps(rows[-1:]), "eventsTail": "[]", "summaryMetrics": "{}"}
        return {"id": name, "name": name, "config": "{}", "wandbConfig": '{"t": 1}', **counts, **tails}


class _Handler(BaseHTTPRequestHandler):
    server: WandbServer

    def do_PUT(self) -> None:
        self.server.uploads[self.path[1:]] = self._read()
        self._reply(200, {})

    def do_POST(self) -> None:
        body = self._read()
        request = json.loads(gzip.decompress(body) if self.headers["Content-Encoding"] == "gzip" else body)
        if not self.path.endswith("/file_stream"):
            self._reply(*self.server.answer(request.get("query", ""), request.get("variables") or {}))
            return
        if history := request.get("files", {}).get("wandb-history.jsonl"):
            self.server.runs[self.path.split("/")[-2]].update(enumerate(history["content"], history["offset"]))
        self._reply(200, {})

    def _read(self) -> bytes:
        return self.rfile.read(int(self.headers.get("Content-Length", 0)))

    def _reply(self, status: int, content: dict[str, Any]) -> None:
        body = json.dumps(content).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        """Keeps the requests out of the tests' output."""

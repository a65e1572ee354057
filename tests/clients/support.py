"""Runs the CLI for the scripts in this directory. The cluster is that of the current context, which must be an administrator's."""

import json
import subprocess
import time
from collections.abc import Callable
from typing import Any

WAIT_SECONDS = 180


class Cli:
    def __init__(self, program: str) -> None:
        self.program = program

    def run(self, *words: str, stdin: str = "") -> str:
        done = subprocess.run([self.program, *words], input=stdin, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False)
        assert done.returncode == 0, done
        return done.stdout

    def json(self, *words: str) -> Any:
        return json.loads(self.run("--json", *words))

    def audit(self) -> list[Any]:
        return [json.loads(line) for line in self.run("--json", "audit", "ls", "-n", "200").splitlines()]


def wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.3)

#!/usr/bin/env python3
"""Answers questions about cargo's test targets.

Usage: cargo metadata --no-deps --format-version 1 | targets.py except TEST...
           Prints the options that select every test binary but the named integration tests.
       cargo test --no-run --message-format json | targets.py locate TEST
           Prints the working directory and the path of an integration test's binary, on two lines.
"""

import json
import sys
from pathlib import Path


def options_except(metadata: str, excluded: list[str]) -> str:
    options = ["--lib"]
    for package in json.loads(metadata)["packages"]:
        for target in package["targets"]:
            kind, name = target["kind"][0], target["name"]
            if target["test"] and (kind == "bin" or (kind == "test" and name not in excluded)):
                options.append(f"--{kind} {name}")
    return " ".join(options)


def locate(messages: str, name: str) -> str:
    for message in map(json.loads, messages.splitlines()):
        if message.get("executable") and message["target"]["kind"] == ["test"] and message["target"]["name"] == name:
            return f"{Path(message['manifest_path']).parent}\n{message['executable']}"
    sys.exit(f"error: cargo built no test binary named `{name}`")


def main() -> None:
    match sys.argv[1:]:
        case ["except", *excluded]:
            print(options_except(sys.stdin.read(), excluded))
        case ["locate", name]:
            print(locate(sys.stdin.read(), name))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()

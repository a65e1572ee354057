"""Usage: conda_channel.py PACKAGES CHANNEL. Publishes the packages below a directory as a conda channel."""

import hashlib
import io
import json
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path
from typing import Any


def read_record(package: Path) -> Any:
    if package.suffix == ".conda":
        compressed = zipfile.ZipFile(package).read(f"info-{package.stem}.tar.zst")
        info = subprocess.run(["zstd", "-d"], input=compressed, capture_output=True, check=True).stdout
    else:
        info = package.read_bytes()
    with tarfile.open(fileobj=io.BytesIO(info)) as archive:
        index = archive.extractfile("info/index.json")
        assert index
        return json.load(index)


source, channel = map(Path, sys.argv[1:])
subdirs: dict[str, dict[str, dict[str, object]]] = {}
for table, pattern in ("packages.conda", "*.conda"), ("packages", "*.tar.bz2"):
    for name, package in {path.name: path for path in source.rglob(pattern)}.items():
        record = read_record(package)
        record["sha256"] = hashlib.sha256(package.read_bytes()).hexdigest()
        subdirs.setdefault(record["subdir"], {"packages": {}, "packages.conda": {}})[table][name] = record
        (channel / record["subdir"]).mkdir(parents=True, exist_ok=True)
        (channel / record["subdir"] / name).symlink_to(package)
for subdir, tables in subdirs.items():
    (channel / subdir / "repodata.json").write_text(json.dumps(tables))

"""Usage: conda_channel.py PACKAGES CHANNEL. Publishes the .conda files of a directory as a conda channel."""

import hashlib
import io
import json
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

source, channel = map(Path, sys.argv[1:])
subdirs: dict[str, dict[str, object]] = {}
for package in source.glob("*.conda"):
    compressed = zipfile.ZipFile(package).read(f"info-{package.stem}.tar.zst")
    info = subprocess.run(["zstd", "-d"], input=compressed, capture_output=True, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(info)) as archive:
        index = archive.extractfile("info/index.json")
        assert index
        record = json.load(index)
    record["sha256"] = hashlib.sha256(package.read_bytes()).hexdigest()
    subdirs.setdefault(record["subdir"], {})[package.name] = record
    (channel / record["subdir"]).mkdir(parents=True, exist_ok=True)
    (channel / record["subdir"] / package.name).symlink_to(package)
for subdir, records in subdirs.items():
    (channel / subdir / "repodata.json").write_text(json.dumps({"packages": {}, "packages.conda": records}))

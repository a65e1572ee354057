#!/usr/bin/python3
"""Stands in for systemctl on a test host: starts and stops the server and the agent, and waits until they report readiness."""

import os
import select
import signal
import socket
import subprocess
import sys
from pathlib import Path

action, unit = sys.argv[1], sys.argv[-1]
role = unit.removeprefix("optimus-").removesuffix(".service")
pid_file = Path(f"/run/{role}.pid")
command = ["/usr/local/bin/optimus", role, "--config", f"/etc/optimus/{role}.toml"]

if action == "show":
    print(f"LoadState=loaded\nExecStart={' '.join(command)}\nActiveState={'active' if pid_file.exists() else 'inactive'}")
elif action == "stop" and pid_file.exists():
    process = os.pidfd_open(int(pid_file.read_text()))
    signal.pidfd_send_signal(process, signal.SIGTERM)
    select.select([process], [], [])
    pid_file.unlink()
elif action == "start" and not pid_file.exists():
    notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    address = f"/run/notify-{os.getpid()}"
    notify.bind(address)
    notify.settimeout(180)
    env = {"PATH": "/usr/local/bin:/usr/bin:/usr/sbin", "HOME": "/run/home", "XDG_DATA_HOME": "/var/lib", "NOTIFY_SOCKET": address}
    env |= {"OPTIMUS_FETCH_TOOLCHAINS": "false", "NO_COLOR": "1"}
    with open(f"/run/logs/{role}.log", "a") as log:
        child = subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
    while b"READY=1" not in notify.recv(4096):
        pass
    pid_file.write_text(str(child.pid))

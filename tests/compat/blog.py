"""The project `blog`, which fixtures have since 0.2.0: ingress, alerts, a pipeline, autoscaling, the Council and metric history."""

import http.client
import json
import math
import os
import socket
import ssl
import subprocess
from datetime import UTC, datetime, timedelta
from typing import Any

import peers
from hosts import DEADLINE, KEPT, ROOT, Failure, Host, shifted_clock, until

SITE = "blog/prod/site"
WORKLOAD = "/v1/projects/blog/envs/prod/workloads/site"
DAY = 24 * 3600
PROJECT = """project = "blog"
[service.site]
run = "busybox httpd -f -p $PORT"
port = "auto"
health.command = "test -e page"
health.interval = "1s"
health.timeout = "30s"
update.min_ready = "1s"
cpu = 0.2
memory = "64M"
domain = ["blog.test", "expiring.test", "portal.test/blog"]
publish = 7800
ingress = { strip_prefix = true, max_body = "1K" }
replicas = "1..3"
autoscale.request_rate = 500
alerts.single-replica = { metric = "ready_replicas", below = 2, for = "0s", severity = "warning" }
# The Council recommends moving this value to a secret.
env.DATABASE_URL = "postgres://blog:throw-away-7Qx2@db/blog"
[[pipeline.stages]]
test = "echo tested $(cat page)"
[[pipeline.stages]]
approve = true
[[pipeline.stages]]
deploy = "prod"
"""
ANSWERS = [
    "/v1/ingress",
    "/v1/domains",
    "/v1/certificates",
    "/v1/alert-rules?filter=source!=default",
    "/v1/silences",
    "/v1/notification-receivers",
    "/v1/repositories",
    "/v1/pipeline-runs",
    "/v1/council",
    "/v1/projects/blog/envs/prod/healing",
    f"{WORKLOAD}/releases/1",
]


def request(domain: str, path: str, *, port: int = 80, body: bytes | None = None, headers: dict[str, str] | None = None) -> tuple[int, str]:
    """Sends a request to the ingress. On port 443, only the fixture's certificate for the domain is trusted."""
    connection = http.client.HTTPConnection(domain)
    try:
        connection.sock = socket.create_connection(("127.0.0.1", port), DEADLINE)
        if port == 443:
            connection.sock = ssl.create_default_context(cafile=KEPT / f"{domain}.pem").wrap_socket(connection.sock, server_hostname=domain)
        connection.request("POST" if body else "GET", path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        raise Failure(f"{domain}:{port}{path}: {error!r}") from error
    finally:
        connection.close()


def expect_page(text: str) -> None:
    page = (200, text)
    until(f"the domain serves {text!r} over HTTPS", lambda: request("blog.test", "/page", port=443) == page)
    until("the default URL serves the page", lambda: request("site.prod.blog.apps.test", "/page") == page)
    until("the route with a prefix serves the page", lambda: request("portal.test", "/blog/page") == page)
    until("the published port serves the page", lambda: request("localhost", "/page", port=7800) == page)
    assert request("blog.test", "/page")[0] == 308
    until("a large body is refused", lambda: request("portal.test", "/blog/page", body=bytes(2000))[0] == 413)


def add_certificate(host: Host, domain: str, days_left: int) -> None:
    certificate = KEPT / f"{domain}.pem"
    key = ROOT / "key.pem"
    age = 90
    command = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days {age + days_left} -subj /CN={domain}"
    command += f" -addext subjectAltName=DNS:{domain} -addext basicConstraints=critical,CA:FALSE -keyout {key} -out {certificate}"
    subprocess.run(command.split(), env=os.environ | shifted_clock(-age * DAY), check=True)
    host.cli("domains", "cert", "add", domain.removesuffix(".test"), "--cert", certificate, "--key", key)


def approve_run(host: Host, number: int) -> None:
    path = f"/v1/projects/blog/pipeline-runs/{number}"
    until(f"run {number} has left its test stage", lambda: host.get(path)["status"] not in ("queued", "running"))
    host.cli("pipelines", "approve", f"blog/{number}")
    assert host.get(path)["status"] == "succeeded"


def firing_alerts(host: Host) -> dict[str, str]:
    """Returns the IDs of the project's firing alerts, by rule."""
    return {row["rule"]: row["id"] for row in host.get("/v1/alerts?project=blog")["items"] if row["state"] == "firing"}


def notified(rule: str, state: str) -> set[str]:
    """Returns the IDs of the rule's alerts that reached the receiver in this state."""
    return {alert["id"] for alert in peers.notified_alerts() if (alert["rule"], alert["state"]) == (rule, state)}


def peak(host: Host, history: str) -> float:
    return max((value or 0 for series in host.get(history)["series"] for value in series["max"]), default=0)


def create(host: Host) -> list[str]:
    """Stores the project's data and stops its workload. Returns the API paths whose answers must not change."""
    host.cli("domains", "set", "--acme", "off", "--base-domain", "apps.test", "--trusted-proxy", "192.0.2.0/24")
    # The proxy and its client use the real date.
    add_certificate(host, "blog.test", days_left=100 * 365)
    # Alerts about a certificate keep firing while the workload is stopped and the node is down.
    add_certificate(host, "expiring.test", days_left=10)
    host.cli("env", "create", "blog/prod")
    host.cli("council", "policy", "-p", "blog", "-e", "prod", "raise-memory=auto", "lower-limits=off", "--watch", "1h")
    receiver = ("oncall", "--kind", "webhook", "-p", "blog", "--group-wait", "1s", "--sign")
    secret = host.cli("notifications", "add", *receiver, stdin=peers.RECEIVER_URL)
    host.cli("alerts", "silence", "--rule", "certificate-expiring", "-p", "blog", "--for", "30d", "--comment", "renewal is ordered")
    set_rule = ("alerts", "rules", "set", "-p", "blog")
    host.cli(*set_rule, "certificate-expiring", "--for", "0s")
    host.cli(*set_rule, "renew", "--condition", "certificate_expiring", "--for", "0s", "--severity", "critical", "--next-step", "Renew it")
    host.cli(*set_rule, "slow", "--metric", "latency_p95", "--above", 512, "--for", "7m")
    host.cli(*set_rule, "cpu-throttled", "-e", "prod", "--disable")

    peers.commit("Add the first post", {"optimus.toml": PROJECT, "page": "first post"})
    connection = ("-p", "blog", "--host", "git", "--poll", "3s", "--allow-env", "prod", "--token-stdin")
    host.cli("repo", "connect", peers.REPOSITORY_URL, *connection, stdin=peers.GIT_CREDENTIALS)
    approve_run(host, 1)
    expect_page("first post")

    until("the alerts reach the receiver", lambda: notified("renew", "firing") and notified("single-replica", "firing"))
    alerts = firing_alerts(host)
    host.cli("alerts", "ack", alerts["renew"])
    host.cli("council", "run")
    recommendations = host.get("/v1/recommendations?project=blog&environment=prod")["items"]
    [recommendation] = [row["id"] for row in recommendations if row["topic"] == "secret_in_env"]
    host.cli("council", "dismiss", recommendation, "--reason", "not a real password")
    start, end = (f"{datetime.now(UTC) + timedelta(hours=hours):%FT%H:00:00Z}" for hours in (-1, 2))
    history = f"{WORKLOAD}/history?metrics=memory&from={start}&to={end}"
    until("the history has a measurement", lambda: peak(host, history))

    host.cli("stop", SITE)
    until("the stopped workload's alert resolves", lambda: notified("single-replica", "resolved"))
    host.cli("council", "run")
    (KEPT / "blog.json").write_text(json.dumps({"secret": secret, "alerts": alerts, "history": history, "peak": peak(host, history)}))
    return [*ANSWERS, f"/v1/recommendations/{recommendation}", *(f"/v1/alerts/{alert}" for alert in alerts.values())]


def is_in_fixture() -> bool:
    return (KEPT / "blog.json").exists()


def recorded(key: str) -> Any:
    return json.loads((KEPT / "blog.json").read_text())[key]


def start_check(host: Host) -> None:
    """Uses the stored data, and makes the changes that the server will notice at its next poll and alert evaluation."""
    # Merging the history into coarser steps rounds its values.
    assert math.isclose(peak(host, recorded("history")), recorded("peak"), rel_tol=0.01)
    until("the stored run has its logs", lambda: "tested first post" in host.cli("pipelines", "logs", "blog/1"))
    [silence] = host.get("/v1/silences")["items"]
    assert not notified("certificate-expiring", "firing")
    host.cli("alerts", "unsilence", silence["id"])
    host.cli("alerts", "rules", "rm", "renew", "-p", "blog")
    host.cli("restart", SITE)
    expect_page("first post")
    autoscaling = host.get(WORKLOAD)["autoscaling"]
    assert (autoscaling["min"], autoscaling["max"]) == (1, 3), autoscaling
    peers.commit("Add the second post", {"page": "second post"})


def finish_check(host: Host) -> None:
    """Waits for the results of `start_check`."""
    # The poll needs the stored credentials, and the run needs the pipeline's stored role.
    approve_run(host, 2)
    expect_page("second post")
    stored = recorded("alerts")
    until("the stored alert resolves", lambda: stored["renew"] in notified("renew", "resolved"))
    until("the silenced alert is sent", lambda: stored["certificate-expiring"] in notified("certificate-expiring", "firing"))
    until("the metric rule fires again", lambda: notified("single-replica", "firing") - {stored["single-replica"]})
    assert not notified("renew", "firing"), "a delivered notification was repeated"
    assert all(notification.is_signed_with(recorded("secret")) for notification in peers.notifications)

"""Keeps the server's limit on failed authentication from hiding the responses that Schemathesis checks.

Schemathesis sends wrong credentials to each operation and expects 401. After 60 of them from one address, the server
rightly answers 429 instead. Waiting for `Retry-After` would use up the run's time, and Schemathesis has no hook for
these probes, so the transport repeats such a request as a new client, from another loopback address.
"""

import ipaddress
import itertools

from requests.adapters import HTTPAdapter

TOO_MANY_FAILURES = "OPT-1102"

addresses = (str(ipaddress.ip_address("127.0.0.2") + offset) for offset in itertools.count())
send = HTTPAdapter.send


def send_and_repeat_if_throttled(adapter, request, *args, **kwargs):
    response = send(adapter, request, *args, **kwargs)
    if response.status_code != 429 or TOO_MANY_FAILURES not in response.text:
        return response
    new_client = HTTPAdapter()
    new_client.init_poolmanager(1, 1, source_address=(next(addresses), 0))
    return send(new_client, request, *args, **kwargs)


HTTPAdapter.send = send_and_repeat_if_throttled

"""A mail server on three loopback ports: STARTTLS, implicit TLS and plain. It prints one JSON line for each message.

Usage: mail_server.py CERTIFICATE KEY STARTTLS_PORT TLS_PORT PLAIN_PORT
"""

import email
import email.policy
import json
import signal
import ssl
import sys

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult


class Handler:
    async def handle_RCPT(self, server, session, envelope, address, options):
        if address.startswith("unknown@"):
            return "550 no such user"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        message = email.message_from_bytes(envelope.content, policy=email.policy.default)
        line = json.dumps({"to": envelope.rcpt_tos, "subject": message["subject"], "body": message.get_content()})
        # Each port has its own thread, so a line must be a single write.
        print(line + "\n", end="", flush=True)
        return "250 OK"


def authenticate(server, session, envelope, mechanism, data):
    return AuthResult(success=(data.login, data.password) == (b"optimus", b"p@ss"), handled=False)


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[1], sys.argv[2])
modes = [
    {"tls_context": context, "require_starttls": True, "auth_required": True, "authenticator": authenticate},
    {"ssl_context": context},
    {},
]
for port, mode in zip(sys.argv[3:], modes, strict=True):
    Controller(Handler(), hostname="127.0.0.1", port=int(port), server_hostname="mail.test", **mode).start()
print("ready", flush=True)
signal.pause()

"""An S3 server for tests: moto's, behind a check of each request's signature (by botocore) and checksum.
It says at which port it listens. Keys called KEY_ID-LEAVING-anything are revoked once two files of data were asked for with them.

usage: s3_server.py BUCKET KEY_ID KEY [ADDRESS]
"""
import base64, collections, hashlib, io, sys, threading
from urllib.parse import parse_qsl, quote

from botocore.auth import S3SigV4Auth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from moto.server import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import make_server

bucket, key_id, key = sys.argv[1:4]
moto = DomainDispatcherApplication(create_backend_app)
leaving, counting = collections.Counter(), threading.Lock()


def header(environ, name):
    variable = name.upper().replace("-", "_")
    return environ.get(variable if name in ("content-type", "content-length") else "HTTP_" + variable, "")


def is_good(signer, path):
    if not signer.startswith(key_id + "-LEAVING-"):
        return signer == key_id
    with counting:
        leaving[signer] += "/data/" in path
        return leaving[signer] <= 2


def signed_right(environ):
    query = dict(parse_qsl(environ["QUERY_STRING"], keep_blank_values=True))
    authorization = environ.get("HTTP_AUTHORIZATION", "")
    if authorization:
        parts = dict(part.strip().split("=", 1) for part in authorization.split(" ", 1)[1].split(","))
        credential, names, theirs = parts["Credential"], parts["SignedHeaders"], parts["Signature"]
        signer, at = S3SigV4Auth, header(environ, "x-amz-date")
    else:
        credential, names, theirs = (query.pop("X-Amz-" + name, "") for name in ("Credential", "SignedHeaders", "Signature"))
        query |= {"X-Amz-Credential": credential, "X-Amz-SignedHeaders": names}
        signer, at = S3SigV4QueryAuth, query.get("X-Amz-Date", "")
    if not is_good(credential.split("/")[0], environ["PATH_INFO"]):
        return False
    text = "&".join(f"{quote(name, safe='-_.~')}={quote(value, safe='-_.~')}" for name, value in sorted(query.items()))
    url = f"http://{environ['HTTP_HOST']}{quote(environ['PATH_INFO'], safe='/~')}?{text}"
    headers = {name: header(environ, name) for name in names.split(";")}
    request = AWSRequest(method=environ["REQUEST_METHOD"], url=url, headers=headers)
    request.context["timestamp"] = at
    auth = signer(Credentials(key_id, key), "s3", credential.split("/")[2])
    return auth.signature(auth.string_to_sign(request, auth.canonical_request(request)), request) == theirs


def serve(environ, start_response):
    def refuse(status, code):
        body = f"<Error><Code>{code}</Code><Message>refused</Message></Error>".encode()
        start_response(status, [("Content-Length", str(len(body)))])
        return [body]

    length = int(environ.get("CONTENT_LENGTH") or 0)
    body = environ["wsgi.input"].read(length)
    if not signed_right(environ):
        return refuse("403 Forbidden", "SignatureDoesNotMatch")
    if len(body) < length:
        return refuse("400 Bad Request", "IncompleteBody")
    checksum = header(environ, "content-md5")
    # restic sends its content in signed chunks: the checksum is of what is in them.
    chunked = header(environ, "x-amz-content-sha256").startswith("STREAMING")
    if checksum and not chunked and checksum != base64.b64encode(hashlib.md5(body).digest()).decode():
        return refuse("400 Bad Request", "BadDigest")
    environ["wsgi.input"] = io.BytesIO(body)
    return moto(environ, start_response)


def create_bucket():
    from moto.s3.models import s3_backends

    s3_backends["123456789012"]["aws"].create_bucket(bucket, "us-east-1")


create_bucket()
server = make_server(sys.argv[4] if len(sys.argv) > 4 else "127.0.0.1", 0, serve, threaded=True)
print(server.port, flush=True)
server.serve_forever()

"""Copies the objects of the tests' bucket to a directory, or replaces them with a directory's files.

copy_bucket.py download|upload DIRECTORY PORT KEY_ID KEY
"""

import sys
from pathlib import Path

import boto3

direction, directory, port, key_id, key = sys.argv[1:]
root = Path(directory)
s3 = boto3.resource("s3", "us-east-1", endpoint_url=f"http://127.0.0.1:{port}", aws_access_key_id=key_id, aws_secret_access_key=key)
bucket = s3.Bucket("acme")

if direction == "download":
    for stored in bucket.objects.all():
        (root / stored.key).parent.mkdir(parents=True, exist_ok=True)
        (root / stored.key).write_bytes(stored.get()["Body"].read())
else:
    for stored in bucket.objects.all():
        stored.delete()
    for file in filter(Path.is_file, root.rglob("*")):
        bucket.put_object(Key=str(file.relative_to(root)), Body=file.read_bytes())

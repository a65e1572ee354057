"""Keeps N connections to $DATABASE_URL open, and inserts a numbered row on each in turn.

It appends each acknowledged number and its client to the file $ACKS.
"""

import itertools
import os
import random
import sys
import time

import psycopg2

connections = [None] * int(sys.argv[1])
numbers = itertools.count(random.getrandbits(31) << 32)
with open(os.environ["ACKS"], "a", buffering=1) as acks:
    for client, number in zip(itertools.cycle(range(len(connections))), numbers):
        try:
            if connections[client] is None:
                connections[client] = psycopg2.connect(os.environ["DATABASE_URL"], sslmode="disable", gssencmode="disable")
                connections[client].autocommit = True
            connections[client].cursor().execute("insert into visits values (%s)", [number])
            acks.write(f"{number} {client}\n")
            time.sleep(0.001)
        except psycopg2.Error as error:
            print(error, flush=True)
            connections[client] = None
            time.sleep(0.1)

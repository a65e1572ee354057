"""Inserts numbered rows into $URL forever, and appends each acknowledged number and its time to the file $ACKS.

It has no timeouts, so it relies on a reset of its connection to a lost primary.
"""

import itertools
import os
import random
import time

import psycopg2

numbers = itertools.count(random.getrandbits(31) << 32)
with open(os.environ["ACKS"], "a", buffering=1) as acks:
    while True:
        try:
            connection = psycopg2.connect(os.environ["URL"])
            connection.autocommit = True
            cursor = connection.cursor()
            cursor.execute("create table if not exists written (n bigint primary key)")
            for number in numbers:
                cursor.execute("insert into written values (%s)", [number])
                acks.write(f"{number} {time.time()}\n")
                time.sleep(0.03)
        except psycopg2.Error as error:
            print(error, flush=True)
            time.sleep(0.1)

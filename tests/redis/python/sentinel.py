"""Counts through redis-py in Sentinel mode, and prints each acknowledged count until it is killed.

usage: python sentinel.py SENTINEL,... MASTER-NAME USER PASSWORD
"""

import sys
import time

import redis

addresses, name, user, password = sys.argv[1:]
sentinels = [(host, int(port)) for host, port in (address.split(":") for address in addresses.split(","))]
kv = redis.Sentinel(sentinels).master_for(name, username=user, password=password)
while True:
    try:
        print(kv.incr("redis-py"), flush=True)
    except redis.RedisError as error:
        print("error:", error, flush=True)
    time.sleep(0.01)

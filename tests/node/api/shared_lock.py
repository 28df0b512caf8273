"""The Python worker of shared_lock.rs. Its argument is the number of increments."""

import sys

from aspen_client import Batch, Client


def assert_whole(copy):
    assert copy.get("app/copy/a") == copy.get("app/copy/z"), copy.index


client = Client(timeout=120)
mirror = client.mirror("app/copy/")
for _ in range(int(sys.argv[1])):
    with client.lock("app/lock", ttl=120) as lock, open("holders", "a") as holders:
        count = int(client.get("app/counter"))
        batch = Batch()
        for key in ["app/counter", "app/copy/a", "app/copy/z"]:
            batch.put(key, str(count + 1))
        index = lock.commit(batch)
        print(lock.fencing_token, file=holders)
    assert_whole(client.snapshot("app/copy/"))
    for copy in mirror:
        assert_whole(copy)
        if copy.index >= index:
            break

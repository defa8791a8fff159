"""A worker whose runs spend what their payload states. It runs as a file, with the client of the release in its path.

A payload is a list of [method, amounts] pairs. Each paid call is printed as one JSON line, which makes up the bill.
"""

import json
import os
import signal
import sys

import tenure

with tenure.connect_sync(sys.argv[1], disconnect_grace_ms=100) as client:

    @client.job("spend-*")
    def spend(run: tenure.SyncRun) -> None:
        for method, amounts in run.json():
            if method == "fail":
                raise ValueError("try again")
            if method == "spend":
                run.spend(**amounts)
                continue
            with run.reserve(**amounts) as call:
                print(json.dumps(amounts), flush=True)
                if method == "die":
                    os.kill(os.getpid(), signal.SIGKILL)
                call.settle(**amounts)

    client.work()

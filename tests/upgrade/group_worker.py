"""A worker that knows nothing of groups. It prints each payload as it starts, and fails at once at "down"."""

import json
import os
import sys
from pathlib import Path

import tenure

assert Path(tenure.__file__).parent == Path(os.environ["CLIENT_FOLDER"])
agent = tenure.Agent("support", sys.argv[1], slots=4)


@agent.job("support")
async def handle(run):
    print(json.dumps(run.payload.decode()), flush=True)
    if (run.payload, run.attempt) == (b"down", 1):
        raise ConnectionError("the model is down")
    if run.payload == b"spam":
        raise tenure.Permanent("spam")


agent.run()

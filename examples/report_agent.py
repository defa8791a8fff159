"""A small agent that logs its effects, so that `chaos live` can report what it did twice, never or partially:

python -m chaos live --agent 'python examples/report_agent.py' --jobs examples/report.yaml --effects effects.jsonl
"""

import fcntl
import json
import time

import tenure

agent = tenure.Agent("reporter", ttl_ms=3_000)


@agent.job("report")
def report(run: tenure.SyncRun) -> None:
    for part in range(4):
        time.sleep(0.3)  # simulates slow work, during which an agent can be stopped or replaced
        with open("effects.jsonl", "a+") as file:  # represents the resource that the agent changes
            fcntl.flock(file, fcntl.LOCK_EX)
            file.seek(0)
            before = [effect for effect in map(json.loads, file) if effect["due_ms"] == run.due_wall_ms]
            if any(effect["token"] > run.token for effect in before):  # the fencing check
                raise tenure.Permanent("another attempt has taken over")
            if part == 0 and any(effect["part"] == 3 for effect in before):
                return  # an earlier attempt finished the work but ended before reporting it
            effect = {"job": run.job, "due_ms": run.due_wall_ms, "token": run.token, "part": part, "parts": 4}
            effect["repeatable"] = part < 3  # parts 0 to 2 can be overwritten; part 3 publishes the report
            file.write(json.dumps(effect) + "\n")


agent.run()

"""A worker like biller.py, with an `Agent` and a plain handler, which begins its keys in the threads' own session."""

import sys

import tenure

IS_FIRST = sys.argv[-1] == "first"
# Release 0.9.0 has today's rules only with this option.
OPTIONS = {"strict": True} if tenure.__version__ == "0.9.0" else {}
agent = tenure.Agent("threaded", sys.argv[1], **OPTIONS)


@tenure.effect
def post(text: str) -> None:
    print(f"post-{text}", flush=True)


@agent.job("keys")
def keys(run: tenure.SyncRun) -> None:
    # Release 0.9.0 can repeat a later release's call only if that has compared nothing but the arguments.
    send = agent.idempotent(key=run.key, payload=lambda to: {"to": to})(lambda to: print(f"key-{to}", flush=True))
    send("al")
    post("first")
    if IS_FIRST:
        raise tenure.Permanent("the second version continues here")
    send("bo")
    post("second")


if __name__ == "__main__":
    agent.run()

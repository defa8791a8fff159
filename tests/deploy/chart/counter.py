"""A server that counts every effect it receives, and the agent that sends them."""

from __future__ import annotations

import collections
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# Every first attempt fails after an effect, so only the cluster's record keeps the next one from repeating it.
AGENT = """
import sys, tenure
from urllib.request import urlopen

agent = tenure.Agent("billing", slots=8)
policy = {"owner": "team", "runbook_url": "https://wiki.example", "timeout": "1h", "overlap_policy": "allow",
          "concurrent_max": 4, "attempts_max": 20, "retry_initial": "500ms", "retry_max": "2s"}

@tenure.effect(key="name", one_write=True)
def send(name):
    urlopen(f"{sys.argv[1]}/{name}", b"").close()

@agent.job("tick", schedule="every 2s", misfire_policy="all", catch_up_max=100, **policy)
def tick(run):
    send(f"tick/{run.due_wall_ms}/first")
    if run.attempt == 1:
        raise RuntimeError("planned failure")
    send(f"tick/{run.due_wall_ms}/second")

@agent.job("order", **policy)
def order(run):
    name = run.json()
    send(f"{name}/first")
    while urlopen(f"{sys.argv[1]}/{name}").status != 200:
        if run.wait_cancelled(1):
            raise RuntimeError("interrupted")
    if run.attempt == 1:
        raise RuntimeError("planned failure")
    send(f"{name}/second")

agent.run()
"""


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.effects.append(self.path[1:])
        self.send_response_only(200)
        self.end_headers()

    def do_GET(self):
        """Answer whether an order may continue."""
        self.server.waiting.add(self.path[1:])
        self.send_response_only(200 if self.path[1:] in self.server.released else 202)
        self.end_headers()


class Counter(ThreadingHTTPServer):
    def __init__(self, address):
        super().__init__((address, 0), Handler)
        self.url = f"http://{address}:{self.server_port}"
        self.effects = []
        self.waiting = set()
        self.released = set()
        threading.Thread(target=self.serve_forever).start()

    def __exit__(self, *error):
        self.shutdown()
        self.server_close()

    def ticks(self):
        """Count the scheduled occurrences that reached their last effect."""
        return sum(name.startswith("tick/") and name.endswith("/second") for name in self.effects)

    def repeated(self):
        return [name for name, count in collections.Counter(self.effects).items() if count > 1]

import os
import urllib.request

import tenure


def post(path, value=""):
    urllib.request.urlopen(os.environ["RECEIVER"] + path, repr(value).encode()).close()


def serve(handler):
    agent = tenure.Agent("library")
    options = {"owner": "a", "runbook_url": "https://example.org", "retry_initial": 0.1, "retry_on_failure": False}
    agent.job(os.environ["JOB"], **options)(handler)
    agent.run()

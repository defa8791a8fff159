"""An agent that writes a report and queues its email once per occurrence, even if a replica dies or resumes late.

DATABASE_URL=postgresql://localhost/test python examples/postgres_agent.py
"""

import os
import subprocess
import sys

import psycopg
import tenure
from tenure import postgres, testing

DATABASE = os.environ["DATABASE_URL"]
agent = tenure.Agent("reporter", slots=2)


@agent.job("example-report", owner="team-a", runbook_url="https://wiki.example/report", schedule="every 2s")
def report(run: tenure.SyncRun) -> str:
    text = f"all is well at {run.due_local:%H:%M:%S}"  # call the model before the transaction starts
    with psycopg.connect(DATABASE, autocommit=True) as connection:

        def write() -> str:
            connection.execute("insert into report (text) values (%s)", [text])
            connection.execute("select tenure.send('mail', json_build_object('text', %s::text))", [text])
            return text

        return postgres.once_sync(connection, run, write)


@agent.job("example-mail", owner="team-a", runbook_url="https://wiki.example/mail", schedule="every 1s")
def mail(run: tenure.SyncRun) -> int:
    def send(message: postgres.Message) -> None:
        print(f"{message.topic} {message.key}: {message.body['text']}", flush=True)

    with psycopg.connect(DATABASE, autocommit=True) as connection:
        return postgres.deliver_sync(connection, run, send)


if __name__ == "__main__":
    subprocess.run([sys.executable, "-m", "tenure", "postgres", "install", DATABASE], check=True)
    with psycopg.connect(DATABASE) as connection:
        connection.execute("create table if not exists report (text text)")
        # The example starts a new cluster each time, so fencing tokens restart at 1. Delete the old fences.
        connection.execute("delete from tenure.fence where name in ('default/example-report', 'default/example-mail')")
    with testing.sidecar() as sidecar:  # in production, a sidecar runs next to each agent
        os.environ["TENURE_ADDRESS"] = sidecar.address
        agent.run()

# What the runbook supposes: a job at work, two failed jobs, a run and a record that wait for a person.
tenure job apply -f - <<'END'
jobs:
  - {name: digest, owner: a, runbook_url: "https://example.org", schedule: every 2s, timeout: 1m}
  - {name: report, owner: a, runbook_url: "https://example.org", schedule: "0 * * * *"}
  - {name: bill, owner: a, runbook_url: "https://example.org", schedule: manual, delivery: at_most_once}
  - {name: invoice, owner: a, runbook_url: "https://example.org", schedule: manual, retry: {attempts_max: 1}}
  - {name: digest-ann, owner: a, runbook_url: "https://example.org", schedule: manual, retry: {attempts_max: 1}}
  - {name: mail, owner: a, runbook_url: "https://example.org", schedule: manual, retry: {attempts_max: 1}}
  - {name: triage, owner: a, runbook_url: "https://example.org", schedule: manual, retry: {attempts_max: 1}}
  - {name: news, owner: a, runbook_url: "https://example.org", schedule: manual}
END
tenure worker --job digest --stop-wait 1s -- sleep 50 2>worker.log &
tenure worker --job invoice --job digest-ann -- false 2>failing.log &
for job in invoice digest-ann; do tenure job trigger $job --reason "a test" --wait || true; done
tenure worker --job bill -- sleep 1000 2>bill.log &
BILLING=$!
tenure job trigger bill --reason "a test"
until tenure runs | grep bill; do :; done
kill -9 $BILLING
until tenure job held | grep bill; do :; done
python - <<'END'
import os, tenure
tenure.connect_sync().begin("charge/7", on_owner_loss="unknown")
os._exit(0)
END
until tenure dedup ls --state unknown | grep charge; do :; done
for job in mail news triage; do tenure job trigger $job --reason "a test"; done
python - 2>mail.log <<'END' &
import json, tenure
agent = tenure.Agent("mailer")
@tenure.effect
def send(to):
    raise TimeoutError("the mail server did not answer")
@agent.job("mail")
def mail(run):
    return send("ann")["id"]
@tenure.step
def classify():
    return "{broken"
@agent.job("triage")
def triage(run):
    json.loads(classify())
@tenure.effect
def post(text):
    pass
@agent.job("news")
def news(run):
    post(f"wording {run.attempt}")
    raise RuntimeError("the attempt fails after its effect")
agent.run()
END
for job in mail news; do until tenure job held $job | grep 'an effect is in doubt'; do :; done; done
until tenure job occurrences triage | grep failed; do :; done

"""The agent for receipts. Each triggered occurrence drafts and sends one email, to the customer in its payload."""

from __future__ import annotations

import tenure

from chaos.emails.agent import Mailer, parse_options

EU, US = JOBS = ("receipts-eu", "receipts-us")
TOKENS_PER_RUN = 100
# The timeout is long because the scenario blocks some model calls, so that other occurrences queue up behind the run.
TIMEOUT_S = 600.0


def main() -> None:
    options = parse_options()
    mailer = Mailer(options, TIMEOUT_S)
    agent = tenure.Agent(options.name)

    def send_receipt(run: tenure.SyncRun) -> None:
        customer = run.json()["to"]
        text = mailer.draft(customer)
        run.spend(tokens=TOKENS_PER_RUN)
        mailer.send(customer, text)

    for job in JOBS:
        agent.job(job)(send_receipt)
    agent.run(finish_timeout=0.1)


if __name__ == "__main__":
    main()

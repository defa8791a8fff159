"""The messages for each receiver, read by stand-ins that enforce the documented formats."""

import json
import re

import pytest
from msgspec.structs import replace
from tenure.v1 import job_pb2

from sidecar.core.extensions.notifications import notifications as kinds
from sidecar.core.extensions.notifications.notifications import Notification
from sidecar.core.jobs.reasons import Why
from sidecar.duties.approval_links import UNTRUSTED
from sidecar.duties.formats import Sender, render, render_test
from sidecar.story.tracebacks import name_error
from tests.support.receivers import CHATS, ROUTING_KEY, PagerDuty, read_slack

SENDER = Sender(1_800_000_000_000, "https://tenure.test/", "prod")
PAGER = f"https://pager.test/#format=pagerduty&routing_key={ROUTING_KEY}"
MARKUP = (
    "<!channel> <@U1> @everyone #ops [a](https://x.test) www.x.test 10.0.0.1 a@x.test *b* _i_ `c` ||s|| :tada: "
    "<at>Ann</at> {{DATE(x)}} &lt; \\\n# title\u202e"
)


def told(receiver="generic", **fields):
    url = PAGER if receiver == "pagerduty" else f"https://chat.test/hook#format={receiver}"
    row = Notification(
        number=1, target=url, what="failed", tenant="t", job="nightly_sync", owner="billing",
        runbook_url="https://wiki.test/sync", wall_ms=SENDER.wall_ms, since_ms=SENDER.wall_ms, due_ms=SENDER.wall_ms,
        error="LedgerError: it answers 503",
    )  # fmt: skip
    return replace(row, **fields)


@pytest.mark.parametrize("chat", CHATS)
def test_chat_message_has_cause_owner_and_links(chat):
    message = render([told(chat)], SENDER)
    text, links = CHATS[chat](message.body)
    assert "Job t/nightly_sync failed: LedgerError. Owner: billing. Time: 08:00 UTC." in text
    assert "tenure explain t/nightly_sync 2027-01-15T08:00:00Z" in text
    assert links == ["https://wiki.test/sync", "https://tenure.test/#/occurrence/t/nightly_sync/1800000000000/0"]
    assert not message.signed


@pytest.mark.parametrize("receiver", ["generic", *CHATS, "pagerduty", "alertmanager"])
@pytest.mark.parametrize(
    ("fields", "view"),
    [
        ({"job": "a/b c", "due_ms": 5, "sequence": 7}, "occurrence/t/a%2Fb%20c/5/7"),
        ({"what": kinds.NEEDS_APPROVAL, "approval": "a1", "due_ms": 5}, "occurrence/t/nightly_sync/5/0"),
        ({"times": 2}, "job/t/nightly_sync"),
        ({"what": kinds.MISSED, "count": 9}, "job/t/nightly_sync"),
        ({"what": kinds.LATE}, "job/t/nightly_sync"),
        ({"what": kinds.HELD}, "job/t/nightly_sync"),
        ({"what": kinds.BUDGET_WARNING, "job": "", "budget": "llm"}, "budgets"),
    ],
)
def test_message_links_to_its_subject(receiver, fields, view):
    body = render([told(receiver, **fields)], SENDER).body.decode()
    assert re.findall(r'https://tenure\.test/#/([^"|>]*)', body) == [view]


@pytest.mark.parametrize(("other", "view"), [({"sequence": 1}, "job/t/nightly_sync"), ({"job": "other"}, "")])
def test_message_about_several_occurrences_links_to_all(other, view):
    _, links = read_slack(render([told("slack"), told("slack", **other)], SENDER).body)
    assert links[-1] == f"https://tenure.test/#/{view}"


@pytest.mark.parametrize("count", [1, 3, 30])
@pytest.mark.parametrize("text", [MARKUP, "\U0001f600" * 256, "&*" * 512], ids=["markup", "emoji", "escapes"])
@pytest.mark.parametrize("receiver", [*CHATS, "pagerduty"])
def test_user_text_is_escaped_and_truncated(receiver, text, count):
    fields = {"owner": text, "reason": text, "error": text[::-1], "runbook_url": "https://wiki.test/a>|)<!here>[b]"}
    facts = json.dumps(
        {"payload_text": text, "warnings": [text], "changes": [{"field": text}], "arguments": text}
    ).encode()
    rows = [told(receiver, job=f"{number}{text[:100]}", facts=facts, **fields) for number in range(count)]
    body = render(rows, SENDER).body
    if receiver == "pagerduty":
        PagerDuty().receive(body)
        return
    plain, links = CHATS[receiver](body)
    assert links[0] == "https://wiki.test/a%3E%7C%29%3C!here%3E%5Bb%5D" and len(links) <= 2
    assert "\u202e" not in plain


@pytest.mark.parametrize("chat", CHATS)
def test_action_message_hides_nothing_silently(chat):
    def read(**facts):
        row = told(chat, what=kinds.NEEDS_APPROVAL, approval="a1", link="a1.x", facts=json.dumps(facts).encode())
        row = replace(row, error="")
        return CHATS[chat](render([row], SENDER).body)[0]

    assert read(arguments='["a\u202e  b"]', open_actions=20).endswith(r'Arguments: ["a\u202e \u0020b"]')
    many = read(arguments="x" * 5_000, open_actions=300)
    assert "only the first 600 of 5,000 characters" in many and "300 requests of this run are open" in many


def test_generic_format_escapes_slack_markup_in_text_but_not_in_data():
    message = render([told(reason=MARKUP)], SENDER)
    text, links = read_slack(message.body)
    assert text.startswith("Job t/nightly_sync failed") and not links
    assert message.signed and json.loads(message.body)["data"]["reason"] == MARKUP.replace("https://", "")


RECEIVERS = ["generic", *CHATS, "pagerduty", "alertmanager"]
# Each error, and what a target job gets.
LEAKS = {
    "401 for url 'https://ann:S3CRET@api.test/v1?key=S3CRET'": "401 for url 'api.test'",
    "GET https://api.test:8443/hooks/S3CRET?code=S3CRET#S3CRET: timeout": "GET api.test:8443: timeout",
    "no (postgresql+psycopg://ann:S3@CRET@db:5432/app).": "no (db:5432).",
    "no postgres://ann:S3/CRET@db/app": "no ***",
    "no postgres://ann:12#S3CRET@db/app": "no ***",
    "no amqp://ann:S3'CRET@[::1]:5672/": "no [::1]:5672",
    "no mongodb://ann:S3CRET@a:1,b:2/app": "no a:1,b:2",
    "no jdbc:sqlserver://db;user=ann;pass=S3CRET": "no jdbc:db",
    '{"url":"https:\\/\\/api.test\\/S3CRET","status":429}': '{"url":"api.test","status":429}',
    "Max retries exceeded with url: /hooks/S3CRET (Caused by X)": "Max retries exceeded with url: /*** (Caused by X)",
    "POST api.test/hooks/S3CRET failed": "POST api.test/*** failed",
    "GET /callback?code=S3CRET&state=S3CRET": "GET /callback?code=***&state=***",
    "next=https%3A%2F%2Fann%3AS3CRET%40db": "next=https%3A%2F%2F***",
    "dial ann:S3CRET@tcp(db:3306)/app": "dial ann:***@tcp(db:3306)/app",
    "AccountName=shop;AccountKey=S3CRET+a/b==;Suffix=net": "AccountName=shop;AccountKey=***;Suffix=net",
    "STRIPE_KEY=S3CRET DB_PASS=S3CRET pass=S3CRET": "STRIPE_KEY=*** DB_PASS=*** pass=***",
    "mariadb-dump -p'S3CRET' DB_PW=S3CRET smtpPass: S3CRET": "mariadb-dump -p'***' DB_PW=*** smtpPass: ***",
    "sshpass -p S3CRET ssh; redis-cli -p 6379 -a S3CRET": "sshpass -p *** ssh; redis-cli -p 6379 -a ***",
    "{'DB_PASS': 'S3CRET'}": "{'DB_PASS': '***'}",
    "['mysqldump', '-uroot', '-pS3CRET', 'shop']": "['mysqldump', '-uroot', '-p***', 'shop']",
    "['curl', '-u', 'ann:S3CRET', '--api-key', 'S3CRET']": "['curl', '-u', 'ann:***', '--api-key', '***']",
    "{'Authorization': 'Bearer S3CRET1', 'x-api-key': 'S3CRET'}": "{'Authorization': 'Bearer ***', 'x-api-key': '***'}",
    "{'password': 'open S3CRET'}": "{'password': '***'}",
    "host=db password=S3CRET": "host=db password=***",
    "expired: eyJS3CRET.S3CRET.S3CRET": "expired: eyJ***",
    "x" * 1_006 + " https://S3CRETabc": "x" * 1_006 + " https://",
}


def read_error(error):
    return json.loads(render([told(error=error, target="escalate")], SENDER).body)["data"]["error"]


@pytest.mark.parametrize("error", LEAKS, ids=lambda error: error[:30])
def test_error_keeps_only_hosts(error):
    assert read_error(error) == LEAKS[error]


@pytest.mark.parametrize("receiver", RECEIVERS)
@pytest.mark.parametrize("what", [kinds.FAILED, kinds.HELD, kinds.NEEDS_APPROVAL, kinds.FAILING])
def test_no_field_carries_a_credential_at_any_length(receiver, what):
    about = {"job": "", "election": "e"} if what == kinds.FAILING else {}
    for leak in list(LEAKS)[:-1]:
        for padding in ("", "word " * 25, "word " * 400):
            text = f"{padding}{leak} {padding}{leak}"
            facts = json.dumps({"triggered_by": {"reason": text}, "changed_by": [{"reason": text}]}).encode()
            body = render([told(receiver, what=what, reason=text, error=text, facts=facts, **about)], SENDER).body
            assert b"CRET" not in body, text
            assert b"https://wiki.test/sync" in body and b"https://tenure.test/#/" in body


@pytest.mark.parametrize(
    "error",
    [
        "the ledger rejected line 17, because its account is closed; " * 11,
        'File "/app/jobs/sync.py", line 3: KeyError: token; mail ann@x.test at 10:30',
        "cannot open sqlite:///data/app.db: token: expired",
    ],
)
def test_error_without_credentials_stays_whole(error):
    assert read_error(error) == error


@pytest.mark.parametrize("chat", CHATS)
def test_grouped_message_counts_jobs_and_keeps_event_order(chat):
    rows = [told(chat, job=f"j{number}") for number in range(200)] + [told(chat, job="j7", what="recovered")]
    first, failed, recovered, details = CHATS[chat](render(rows, SENDER).body)[0].splitlines()
    assert first.startswith("199 jobs failed; 1 job failed, then recovered. Cause: LedgerError. Owner: billing")
    assert details == "Details: tenure status"
    assert failed.count("t/j") == 199 and recovered.endswith("t/j7")


@pytest.mark.parametrize(
    ("what", "kind", "line"),
    [
        (kinds.HELD, "job.held", "Job t/nightly_sync is blocked: why."),
        (kinds.BUDGET_WARNING, "budget.warning", "Budget t/llm is nearly exhausted: why."),
        (kinds.BUDGET_EXHAUSTED, "budget.exhausted", "Budget t/llm is exhausted: why."),
        (kinds.BUDGET_RECOVERED, "budget.recovered", "Budget t/llm has capacity again: why."),
    ],
)
def test_blocked_and_budget_notifications_are_rendered(what, kind, line):
    fields = {"what": what, "reason": "why", "error": ""}
    if what != kinds.HELD:
        fields |= {"job": "", "budget": "llm", "unit": "tokens", "window": "day", "spent": 80, "cap": 100}
    event = json.loads(render([told(**fields)], SENDER).body)
    assert (event["type"], event["data"].get("spent")) == (kind, fields.get("spent"))
    for chat, read in CHATS.items():
        assert read(render([told(chat, **fields)], SENDER).body)[0].startswith(line)


@pytest.mark.parametrize("why", [each for each in Why if "_" in each])
def test_message_has_words_and_data_has_the_reason(why):
    event = json.loads(render([told(reason=why.value)], SENDER).body)
    assert event["data"]["reason"] == why and why not in event["text"]


def test_blocked_job_message_has_no_code():
    event = json.loads(render([told(what=kinds.HELD, reason="key_format: too old", error="")], SENDER).body)
    assert event["text"].startswith("Job t/nightly_sync is blocked: too old.")


def test_discord_url_requests_delivery_confirmation():
    row = told(target="https://chat.test/hook?thread_id=5&wait=false#format=discord")
    assert render([row], SENDER).url == "https://chat.test/hook?thread_id=5&wait=true#format=discord"


def test_pagerduty_test_message_opens_and_resolves_only_its_own_alert():
    pager = PagerDuty()
    pager.receive(render([told("pagerduty")], SENDER).body)
    real = list(pager.open)
    for message in render_test(PAGER, "t", "nightly_sync", "", SENDER):
        pager.receive(message.body)
    assert pager.pages[1].startswith("Test message from Tenure") and list(pager.open) == real


@pytest.mark.parametrize("tenant", ["t", "_acme.io_" + "x" * 55])
@pytest.mark.parametrize("receiver", ["generic", *CHATS, "pagerduty", "alertmanager"])
def test_approval_commands_survive_escaping_and_truncation(receiver, tenant):
    long = "&*\U0001f600" * 2_000
    facts = {"payload_text": long, "warnings": [long] * 6, "arguments": long, "no_link_reason": UNTRUSTED}
    fields = {"job": "j" * 128, "owner": long, "reason": long, "runbook_url": "https://wiki.test/" + "x" * 990}
    row = told(receiver, what=kinds.NEEDS_APPROVAL, tenant=tenant, approval="a7", facts=json.dumps(facts).encode())
    body = render([replace(row, **fields)], SENDER).body.decode()
    assert "Request ID: a7" in body and "no approval link, because" in body
    for verb in ("approve", "reject", "link"):
        assert re.search(rf'tenure approval {verb} {tenant}/a7(`|"|\\n)', body)
    if receiver == "discord":
        assert len(json.loads(body)["content"].encode("utf-16-le")) <= 4_000


def test_resolution_is_repeated_with_an_end_after_its_start():
    firing = render([told("alertmanager")], SENDER)
    assert json.loads(firing.body)[0]["startsAt"] == "2027-01-15T08:00:00.000Z" and not firing.follow_up
    ending = render([told("alertmanager", what=kinds.RECOVERED), told("alertmanager", job="other")], SENDER)
    first, _ = json.loads(ending.body)
    (second,) = json.loads(ending.follow_up)
    assert first["startsAt"] < second["endsAt"] == "2027-01-15T07:45:00.000Z" < first["endsAt"]


@pytest.mark.parametrize("chat", CHATS)
def test_command_keeps_a_plain_name_and_omits_markup(chat):
    def last_line(**fields):
        return CHATS[chat](render([told(chat, error="", **fields)], SENDER).body)[0].splitlines()[-1]

    facts = b'{"diagnosis": {"advice": ""}}'
    assert "tenure explain 't/_my job' 2027-01-15T08:00:00" in last_line(job="_my job", facts=facts)
    assert "tenure explain t/JOB " in last_line(job=MARKUP, facts=facts)
    assert "any checkpoint" in last_line(what=kinds.NO_LEADER, election=MARKUP)
    assert "tenure lease retire NAME " in last_line(what=kinds.NO_LEADER, election=MARKUP)


def test_money_is_rounded_only_in_tenures_own_text():
    reason = "budget: b has $0.012345 left of $1, this run needs about $0.175675"
    event = json.loads(render([told(what=kinds.HELD, reason=reason, error="fee $0.123456", target="job")], SENDER).body)
    assert "has $0.0123 left of $1, this run needs about $0.176: fee $0.123456" in event["text"]
    assert event["data"]["reason"] == reason


UNMASKABLE = {
    "ValidationError: 1 error for Settings\n  Input should be a URL [input_value='S3CRET']": "ValidationError",
    "InvalidHeader: Invalid character in header value: 'S3CRET\\n'": "Error",
    "CalledProcessError: Command '['tool', '-password', 'S3CRET']' returned 1": "CalledProcessError",
    "S3Error: no S3CRET": "S3Error",
    "S3CRET: rejected": "Error",
    "Secret: a word of the handler, before S3CRET": "Error",
}


@pytest.mark.parametrize("error", UNMASKABLE, ids=UNMASKABLE.values())
def test_error_leaves_only_as_its_class(error):
    event = json.loads(render([told(error=error)], SENDER).body)
    assert event["data"]["error"] == UNMASKABLE[error]
    assert "tenure explain t/nightly_sync" in event["text"]


@pytest.mark.parametrize(
    ("traceback", "named"),
    [
        ('  File "/app/shop/sync.py", line 17, in pay\ntenure.Permanent: S3CRET', "Permanent at shop/sync.py:17"),
        ("Refused: S3CRET\n    at pay (/app/shop/sync.js:17:3)", "Refused at shop/sync.js:17"),
        ("S3CRET: no traceback", "Error"),
    ],
)
def test_traceback_gives_the_class_and_the_place(traceback, named):
    facts = json.dumps({"named_error": name_error(job_pb2.Call(traceback=traceback))}).encode()
    data = json.loads(render([told(error="S3CRET", facts=facts)], SENDER).body)["data"]
    assert (data["error"], "named_error" in data) == (named, False)


def test_details_of_a_paused_job_name_no_time():
    reason = "paused: it failed 3 times in a row, the last time with: KeyError: 'S3CRET'"
    event = json.loads(render([told(what=kinds.HELD, reason=reason, error="")], SENDER).body)
    assert event["text"].endswith("Details: tenure explain t/nightly_sync")


@pytest.mark.parametrize("receiver", RECEIVERS)
@pytest.mark.parametrize(
    "reason",
    [
        "",
        "paused: it failed 3 times in a row, the last time with: {}",
        "limit: api: held by shop on vm: {}",
        "starting_deadline: limit api: held by shop on vm: {}",
        "overlap: occurrences are dropped while another one only waits (limit api: held by shop: {})",
    ],
)
def test_no_message_quotes_an_error(receiver, reason):
    for error in UNMASKABLE:
        for about in ({"what": kinds.HELD}, {"what": kinds.FAILING, "job": "", "election": "e"}):
            body = render([told(receiver, reason=reason.format(error), error=error, **about)], SENDER).body
            assert b"CRET" not in body
            assert b"Details: " in body

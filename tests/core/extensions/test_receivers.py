"""The classification of notification targets. Nothing is sent to these URLs."""

import pytest

from sidecar.core.extensions.notifications.receivers import check_options, receiver_of


@pytest.mark.parametrize(
    ("target", "receiver"),
    [
        ("https://hooks.slack.com/services/T/B/x", "slack"),
        ("https://HOOKS.slack.com:443/services/T/B/x", "slack"),
        ("https://hooks.slack.com.example.test/services/T/B/x", "generic"),
        ("https://example.test/hooks.slack.com/services/T", "generic"),
        ("https://discord.com/api/webhooks/1/x?thread_id=2", "discord"),
        ("https://canary.discordapp.com/api/v10/webhooks/1/x/", "discord"),
        ("https://discord.com/api/webhooks/1/x/slack", "generic"),
        ("https://acme.webhook.office.com/webhookb2/x", "teams"),
        ("https://prod-1.westus.logic.azure.com:443/workflows/x/triggers/manual/paths/invoke?sig=x", "teams"),
        ("https://x.14.environment.api.powerplatform.com:443/powerautomate/automations/direct/workflows/x", "teams"),
        ("https://prod-1.westus.logic.azure.com/workflows/x#format=generic", "generic"),
        ("https://events.eu.pagerduty.com/v2/enqueue#routing_key=x", "pagerduty"),
        ("http://alerts.test:9093/prefix/api/v2/alerts", "alertmanager"),
        ("http://alerts.test/hook?next=/api/v2/alerts", "generic"),
        ("https://chat.test/hook#a=b&format=slack", "slack"),
        ("job#format=slack", "generic"),
    ],
)
def test_receiver_type_is_derived_from_url(target, receiver):
    assert receiver_of(target) == receiver


def test_invalid_option_error_omits_secrets():
    assert "must be one of" in check_options("https://chat.test/#format=slak")
    problem = check_options("https://pager.test/#format=pagerduty&routing_key=secret")
    assert "#routing_key=KEY" in problem and "secret" not in problem
    assert not check_options("https://chat.test/#anything")

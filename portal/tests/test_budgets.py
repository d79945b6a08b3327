"""Budget alerts reach a webhook."""

import json

from standardwebhooks import Webhook
from support import secret_file, shared_portal, until, yard
from test_service import SECRET, receiver

__all__ = ["receiver"]


def test_an_exhausted_budget_is_sent_to_its_webhook_even_after_the_portal_was_down(receiver):
    address, received = receiver
    settings = f"""[webhooks]
        ops = {{ url = "{address}/ops", secret_file = "{secret_file("hook", SECRET)}" }}"""
    with shared_portal(settings):
        typo = "budget set --workspace speech 0/day --webhook opps"
        until(lambda: "use one of: ops" in yard(typo, code=1))
    try:
        yard("budget set --workspace speech 0/day --webhook ops")
        with shared_portal(settings):
            _, headers, body, _ = received.get(timeout=60)
            event = Webhook(SECRET).verify(body, headers)
            assert event["type"] == "budget.exhausted", json.dumps(event)
            assert event["data"]["budget"]["workspace"] == "speech"
            assert "the daily budget of workspace speech is exhausted" in event["data"]["text"]
    finally:
        yard("budget rm --workspace speech")

from tests.client.effects.conftest import mail, start, style  # noqa: F401

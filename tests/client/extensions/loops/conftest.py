from tests.client.replay.conftest import mail, start, style  # noqa: F401

from tests.client.durable.conftest import mail, start, style  # noqa: F401

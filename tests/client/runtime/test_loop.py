"""The I/O thread."""

from __future__ import annotations

import logging
import threading
from unittest.mock import Mock

from tenure._runtime import loop

from tests.support.waiting import eventually


async def test_io_thread_logs_are_written_by_another_thread(monkeypatch):
    writers, log = {}, logging.getLogger("tenure")
    handler = Mock(level=0, handle=lambda record: writers.update({record.msg: threading.current_thread().name}))
    monkeypatch.setattr(log, "handlers", [handler])
    loop.current().post(log.critical, "from the I/O thread")
    await eventually(lambda: "from the I/O thread" in writers)
    assert writers["from the I/O thread"] == "tenure-log"

"""Redis and Valkey integration: fenced writes, and `Lock`, a lease with the interface of redis-py's lock.

::

    with tenure.redis.Lock(agent, "report", timeout=60) as lock:  # was: redis.lock("report", timeout=60)
        tenure.redis.write_sync(redis, lock.lease, ("SET", "report", text))

``redis`` is a redis-py client. The functions for a blocking client end in ``_sync``.
"""

from importlib.util import find_spec

if find_spec("redis") is None:
    raise ModuleNotFoundError("tenure.redis needs redis-py: pip install redis", name="redis")

from tenure.redis.change_over import ChangeOver
from tenure.redis.fence import once, once_sync, write, write_sync
from tenure.redis.lock import AsyncLock, Lock

__all__ = ["AsyncLock", "ChangeOver", "Lock", "once", "once_sync", "write", "write_sync"]
__dir__ = __all__.copy

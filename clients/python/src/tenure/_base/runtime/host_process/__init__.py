"""Everything that the client does to its host process beyond Python's public interfaces.

No other package patches a class, reads another thread's stack, calls ctypes or exits the process. Each technique here
serves a tested guarantee, and ``TENURE_DISABLE_PATCHES`` turns it off by name (comma-separated, or ``all``):

* ``executors``: wraps ``submit`` of the standard executors, to find calls that outlive a cancelled ``await``, and
  to give the calls of a thread pool the run that submitted them, with its connections of Django.
* ``inspection``: reads the stacks of anyio's worker threads and of a blocked event loop, and on Python 3.11 the context
  of a task. Before Python 3.14, it reads asyncio's set of tasks, which is faster than `asyncio.all_tasks`.
  A replay also reads the arguments of a handler's tasks, and whether its tasks and threads only wait.
  To find the class of a caught error, it reads the variables of its callers, and looks for botocore's clients.
  With an adapter, a replay follows the references from its handler, to find the objects that other runs share.
  An effect looks for an open transaction in its closure and in the attributes of its inputs.
  An effect in a plain thread looks for that thread among the variables of the runs.
  `work` may look on its own stack for the main task of ``asyncio.run``.
* ``forks``: in a forked child, closes inherited connections to sidecars, detaches inherited event loops, and keeps
  inherited gRPC objects from being finalized.
* ``exit``: exits the process when a signal requested a shutdown and the shutdown has run out of time. For work in a
  daemon thread, it uses threading's private exit hook, to shut down before the standard executors close.
  It wraps ``create_task`` and ``get_task_factory`` of asyncio and uvloop, so that ``sys.exit`` in a handler's task
  ends only its run or term.

One technique cannot be turned off. requests.py wraps the methods of HTTP libraries and smtplib that connect or send a
request, to learn whether a reservation was billed, and whether an effect may have happened. A metered client wraps the
handshake of ``websockets``, to warn about model calls that bypass it.

``_jobs/commands/guard.py`` also calls ctypes and exits, but in a process of its own, or on behalf of the CLI.
"""

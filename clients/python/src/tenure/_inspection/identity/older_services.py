"""Finds the inputs that release 0.10.0 has stored, but has taken for parts of the process and never compared.

A *service* is older than the attempt, and the only object of its class or the only function of its code.
"""

from __future__ import annotations

import dis
import functools
from collections import Counter, deque
from types import CodeType, FunctionType

from tenure._base.runtime.host_process.inspection import list_referents
from tenure._inspection.long_lived import LongLived

_FILLING = ("add", "append", "extend", "update")


class Services:
    def __init__(self, long_lived: LongLived) -> None:
        found = list(long_lived.find().values())
        kinds = [id(each.__code__ if type(each) is FunctionType else type(each)) for each in found]
        counts = Counter(kinds)
        unique = [each for each, kind in zip(found, kinds, strict=True) if counts[kind] == 1]
        collections = (each for each in found if issubclass(type(each), list | dict | set | deque))
        items = {id(item) for each in collections for item in list_referents(each) if type(item) is not FunctionType}
        self.ids = set(map(id, unique)) - items  # An item may stand for one customer among several.
        self.cells = {id(cell) for each in unique if type(each) is FunctionType for cell in each.__closure__ or ()}
        own = [each for each in found if type(each) is FunctionType and long_lived.is_own(str(each.__module__))]
        skipped = {"__init__", "__post_init__", *(each.__name__ for each in own if hasattr(each, "__tenure__"))}
        self._code = [each.__code__ for each in own if each.__name__ not in skipped]

    def is_switched(self, field: str) -> bool:
        """Return whether code outside of steps and effects sets a field, which may thus say which work a call is."""
        return any(field in _list_assigned(each) for each in self._code)


@functools.lru_cache(maxsize=1_024)
def _list_assigned(code: CodeType) -> set[str]:
    """Return the attributes that code assigns or fills. A SWAP comes before the store of ``+=``, which only counts."""
    steps = list(dis.get_instructions(code))
    found = {name for each in code.co_consts if type(each) is CodeType for name in _list_assigned(each)}
    for before, each, after, last in zip(steps, steps[1:], steps[2:], [*steps[3:], steps[-1]], strict=False):
        is_filled = each.opname == "LOAD_ATTR" and (last.opname == "STORE_SUBSCR" or after.argval in _FILLING)
        if is_filled or (each.opname == "STORE_ATTR" and before.opname != "SWAP"):
            found.add(each.argval)
    return found

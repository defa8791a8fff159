"""Keeps released import paths working after a module or a name has moved. ``aliases.py`` lists the moves.

* An old module is an empty module that forwards to the new one. ``AliasFinder`` creates it when it is imported.
* A module that still exists, but has lost or renamed a name, calls ``forward_old_names(__name__)`` at its end.
* A public module that its own layer needs only calls `re_export`. Its code is in that layer, and ends with
  `publish_as`. Both paths then give the same module object, which has the public name.

Assignments are forwarded too, so that ``mock.patch("tenure.work.X")`` changes the value that the client uses.
Type checkers see only the current paths.
"""

from __future__ import annotations

import sys
from functools import cache, partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import FunctionType, ModuleType

from tenure._base.stored_modules import CURRENT_MODULES

_PREFIX = "tenure."
_OLD_PACKAGES = {module.rpartition(".")[0] for module in CURRENT_MODULES}
# The values that were overwritten by assignments through an old import path, so that they can be restored. The key is
# the old module and name. Each list has the newest value last.
_replaced: dict[tuple[str, str], list[object]] = {}


@cache
def _load_aliases() -> dict[str, str]:
    from tenure._base.aliases import ALIASES

    private = {old.removeprefix(_PREFIX): new.removeprefix(_PREFIX) for old, new in CURRENT_MODULES.items()}
    return ALIASES | private


def _locate(module: ModuleType, name: str) -> tuple[ModuleType, str] | None:
    """Return the module and the name that ``module.name`` forwards to, or ``None`` if it is not forwarded."""
    if name.startswith("__") or name in vars(module):
        return None
    aliases = _load_aliases()
    old_module = module.__name__.removeprefix(_PREFIX)
    target = aliases.get(f"{old_module}:{name}") or aliases.get(old_module)
    if target is None:
        return None
    new_module, _, new_name = target.partition(":")
    return import_module(_PREFIX + new_module), new_name or name


class _ForwardingModule(ModuleType):
    """A module that forwards reads, assignments and deletions of its old names to the current location of each name.

    Patching tools do not find a forwarded name in ``__dict__``, so they undo a patch by deleting the name. Deleting
    therefore restores the value that the last assignment replaced.
    """

    def __getattr__(self, name: str) -> object:
        if target := _locate(self, name):
            return getattr(*target)
        raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}", name=name, obj=self)

    def __dir__(self) -> list[str]:
        return list(vars(self)["__all__"])

    def __setattr__(self, name: str, value: object) -> None:
        if target := _locate(self, name):
            if hasattr(*target):
                _replaced.setdefault((self.__name__, name), []).append(getattr(*target))
            setattr(*target, value)
        else:
            super().__setattr__(name, value)

    def __delattr__(self, name: str) -> None:
        target = _locate(self, name)
        if target is None:
            super().__delattr__(name)
        elif replaced := _replaced.get((self.__name__, name)):
            setattr(*target, replaced.pop())
        else:
            delattr(*target)


class AliasFinder:
    """Imports old modules. It comes last in ``sys.meta_path``, so Python asks it only when no file was found."""

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if fullname == "tenure._base.aliases":
            return None  # The package's files are gone, and looking in the table would recurse.
        if fullname.startswith(_PREFIX) and fullname.removeprefix(_PREFIX) in _load_aliases():
            return ModuleSpec(fullname, self)  # type: ignore[arg-type]  # importlib.abc.Loader is slow to import
        if fullname in _OLD_PACKAGES:
            return ModuleSpec(fullname, None, is_package=True)  # an empty namespace package
        return None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _ForwardingModule(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        """Import the new module, and list the names that ``import *`` takes from the old one."""
        aliases = _load_aliases()
        old_module = module.__name__.removeprefix(_PREFIX)
        current = import_module(_PREFIX + aliases[old_module])
        public = getattr(current, "__all__", [name for name in vars(current) if not name.startswith("_")])
        renamed = [old.partition(":")[2] for old in aliases if old.startswith(f"{old_module}:")]
        vars(module).update(__all__=[*public, *renamed], __doc__=current.__doc__)


def forward_old_names(module_name: str) -> None:
    """Apply the rows of ``aliases.py`` to a module that still exists under its released name."""
    sys.modules[module_name].__class__ = _ForwardingModule


def publish_as(public_name: str, module_name: str) -> None:
    """Give a finished module and its definitions the name that tracebacks, pickles and stored values show."""
    module = sys.modules[module_name]
    for each in list(vars(module).values()):
        if isinstance(each, type | FunctionType) and each.__module__ == module_name:
            first_line = vars(each).get("__firstlineno__")
            each.__module__ = public_name
            if first_line is not None:  # Python 3.13 has just dropped it, but `inspect.getsource` needs it.
                each.__firstlineno__ = first_line  # type: ignore[union-attr]
    module.__name__ = public_name
    sys.modules[public_name] = module
    setattr(sys.modules["tenure"], public_name.removeprefix(_PREFIX), module)
    module.__class__ = _ForwardingModule


def re_export(private_name: str, namespace: dict[str, object]) -> None:
    """Replace a public module, which is being imported, by the module that has its code."""
    sys.modules[str(namespace["__name__"])] = private = import_module(private_name)
    namespace["__getattr__"] = partial(getattr, private)  # A thread that has waited for this import gets the old one.

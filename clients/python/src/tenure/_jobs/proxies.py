"""Recognizes the objects that pretend to have the class of their target, which even `isinstance` would load."""

import functools


def is_proxy(value: object) -> bool:
    cls: type = type(value)
    return _hides_class(cls)


@functools.lru_cache(maxsize=1_024)
def _hides_class(cls: type) -> bool:
    return any("__class__" in vars(each) for each in cls.__mro__[:-1])

"""`public`: gives an exported class the name of the package that exports it.

A pickle names the module of each class in it, and later releases must load it. With the public name there, the code of
a new class is free to move. The modules that the pickles of earlier releases name stay where they are.
"""

lazy from collections.abc import Callable

_DEFINED_IN: dict[type, str] = {}


def public[Class: type](package: str) -> Callable[[Class], Class]:
    """Return the outermost decorator for a class in the `__all__` of this package.

    Do not quote the annotations of its fields: Python would look their names up in the package.
    """

    def decorate(kind: Class) -> Class:
        _DEFINED_IN[kind] = kind.__module__
        kind.__module__ = package
        return kind

    return decorate


def defining_module(kind: type) -> str:
    """Return the name of the module with the source of any class."""
    return _DEFINED_IN.get(kind) or kind.__module__

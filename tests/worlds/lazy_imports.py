"""The lazy imports of the product, for tests that patch it or load it in advance."""

import sys
from collections.abc import Callable
from types import LazyImportType


def bind_loaded_names() -> None:
    """Resolve the lazy imports of modules that are loaded anyway.

    A name that is first used while a test has patched its source would keep the patch for all later tests.
    """
    resolve_lazy_imports(lambda target: _is_product(target) and _is_loaded(target))


def resolve_lazy_imports(is_wanted: Callable[[str], bool]) -> None:
    """Resolve the lazy imports whose full name `is_wanted`, also in the modules that this loads."""
    done: set[str] = set()
    while names := sorted(name for name in sys.modules.keys() - done if _is_product(name)):
        done.update(names)
        for module in map(sys.modules.get, names):
            for name, value in list(vars(module).items()):
                if type(value) is LazyImportType and is_wanted(repr(value).split("'")[1]):
                    getattr(module, name)


def _is_product(name: str) -> bool:
    return name.startswith("shardkv")


def _is_loaded(target: str) -> bool:
    module, _, name = target.rpartition(".")
    return module in sys.modules and type(vars(sys.modules[module]).get(name)) not in (LazyImportType, type(None))

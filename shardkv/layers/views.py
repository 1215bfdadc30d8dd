"""Lets a layer call a client, an engine or a transaction without the program's codec.

The calls go to a shallow copy that has other conversions. It has the class of the original, so the overrides in a
program's subclass see the calls of layers too.
"""

from typing import Any

_KEPT_COPY = "_copy_for_layers"


def copy_with[Original](original: Original, **replaced: object) -> Original:
    """Return a shallow copy with some attributes replaced. It does not notice later assignments to the original."""
    copy = object.__new__(type(original))
    _update(copy, original, replaced)
    return copy


class LayerView:
    """A store with some attributes replaced. Unlike a copy, it notices at each call that the store has been closed.

    All views of a store share one copy, so they must replace the same attributes. The copy lives as long as the store,
    because a subclass may close the store in `__del__`.
    """

    def __init__(self, store: Any, **replaced: object) -> None:
        self._store = store
        self._replaced = replaced
        if _KEPT_COPY not in vars(store):
            vars(store).setdefault(_KEPT_COPY, copy_with(store, **replaced))

    @property
    def _layers(self) -> Any:
        return self._store._layers

    def __getattr__(self, name: str) -> Any:
        copy = vars(vars(self)["_store"])[_KEPT_COPY]
        _update(copy, self._store, self._replaced)
        return getattr(copy, name)


def _update(copy: object, original: object, replaced: dict[str, object]) -> None:
    state: Any = object.__getstate__(original)
    attributes, slots = state if isinstance(state, tuple) else (state, {})
    kind = type(original)
    # A method that the program has patched on the original is bound to the original, and so would use its codec.
    plain = {
        name: value
        for name, value in attributes.copy().items()
        if name != _KEPT_COPY and not (callable(value) and hasattr(kind, name))
    }
    vars(copy).update(plain | replaced)
    for name, value in slots.items():
        object.__setattr__(copy, name, value)

"""Edits the source of a function, so that a test can show that the rule in it is needed."""

import inspect
import sys
import textwrap


def edited_code(edits):
    """Return the new code of each function. `edits`: each a function, a text in it, and its replacement.

    The text is looked up in the source without its common indentation. Only its first occurrence is replaced.
    """
    sources = {}
    for function, old, new in edits:
        source = sources.get(function) or textwrap.dedent(inspect.getsource(function))
        assert old in source, f"{function.__qualname__} no longer has {old!r}"
        sources[function] = source.replace(old, new, 1)
    return {function: _compiled(function, source) for function, source in sources.items()}


def apply_edits(patches, edits):
    """Edit the functions until the ExitStack `patches` closes, also where they were imported by name."""
    for function, code in edited_code(edits).items():
        patches.callback(setattr, function, "__code__", function.__code__)
        function.__code__ = code


def _compiled(function, source):
    names = {}
    exec(source, vars(sys.modules[function.__module__]), names)
    found = names[function.__name__]
    return getattr(found, "fget", found).__code__

"""Where the JSON of a record type has objects with fixed fields, however deeply they are nested. Pure.

A field is identified by its *path*: its name, after the name of the field that contains it and a dot. So `qty` in the
items of `lines` is `lines.qty`. Longer paths would be endless for a type that contains itself.

A class that is stored as an array, such as a NamedTuple, counts as an object whose names are the positions.
"""

import dataclasses
import types
import typing
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, NamedTuple, Union

import msgspec


class DeclaredField(NamedTuple):
    """A field of a dataclass, a struct, a pydantic model or a TypedDict."""

    name: str
    json_name: str
    annotation: Any
    is_required: bool = False
    default: object = None
    """None if it has no constant default."""
    factory: object = None
    """The function that computes its default."""
    aliases: tuple[str, ...] = ()
    """Other names under which the type reads it."""

    @property
    def is_computed(self) -> bool:
        """Whether its default is more than the definition of an index can hold: one plain value, or an empty list."""
        if self.factory is not None:
            return self.factory not in (list, tuple, set, frozenset, dict)
        if isinstance(self.default, Collection) and not isinstance(self.default, str | bytes):
            return len(self.default) > 0
        return self.default is not None and declared_fields(type(self.default)) is not None


@dataclass(eq=False)
class ObjectShape:
    """The JSON object of one class."""

    fields: dict[str, DeclaredField] = field(default_factory=dict)
    """By their names in the JSON."""
    inner: dict[str, JsonShape] = field(default_factory=dict)
    """The shapes of the fields that can contain objects."""
    names: set[str] = field(default_factory=set)
    """All names that the class reads."""
    renamed: dict[str, str] = field(default_factory=dict)
    """By alias: the name under which the class stores that field."""
    tags: dict[str, list[object]] = field(default_factory=dict)
    """The allowed values of the fields that can tell the classes of a union apart."""
    is_tuple: bool = False
    """The positions of a plain tuple are no part of a path, like those of a list."""

    def allows(self, document: dict[str, Any]) -> bool:
        return all(document[name] in values for name, values in self.tags.items() if name in document)


@dataclass(eq=False)
class JsonShape:
    """What a JSON value of one annotation may be."""

    objects: list[ObjectShape] = field(default_factory=list)
    arrays: list[ObjectShape] = field(default_factory=list)
    """The classes that are stored as arrays. They take precedence over `items`."""
    items: JsonShape | None = None
    """The shape of the items, if it may be a list."""
    values: JsonShape | None = None
    """The shape of the values, if it may be a mapping."""

    def classes_for(self, value: Any) -> list[ObjectShape]:
        return self.objects if isinstance(value, dict) else self.arrays if isinstance(value, list) else []

    def object_for(self, value: Any) -> ObjectShape | None:
        """Return the class that a JSON value most likely has: by its tags, and then by its fields."""
        classes = self.classes_for(value)
        if len(classes) <= 1:
            return classes[0] if classes else None
        document = by_name(value)

        def likeness(each: ObjectShape) -> tuple[bool, int, int]:
            return each.allows(document), len(document.keys() & each.names), -len(each.names)

        return max(classes, key=likeness)

    def has_field(self, path: str) -> bool:
        """Return whether each class that a path such as "lines.note" leads to has its last field."""
        name, _, rest = path.partition(".")
        classes = [each for each in self.objects + self.arrays if not each.is_tuple]
        found = [name in each.fields for each in classes if not rest]
        found += [each.inner[name].has_field(rest) for each in classes if rest and name in each.inner]
        found += [inner.has_field(path) for inner in (self.items, self.values) if inner]
        return bool(found) and all(found)


def by_name(value: Any) -> dict[str, Any]:
    """Return a JSON object itself, and the elements of an array by their positions."""
    return value if isinstance(value, dict) else {str(at): each for at, each in enumerate(value)}


def shape_of(record_type: type, *, is_for_history: bool = False) -> JsonShape:
    return _ShapeFinder(is_for_history=is_for_history).shape_of([record_type], ()) or JsonShape()


def fields_by_path(shape: JsonShape) -> dict[str, DeclaredField]:
    """Return the fields of a shape at all depths."""
    found: dict[str, DeclaredField] = {}
    seen = set()
    pending = [("", shape)]
    while pending:
        prefix, shape = pending.pop()
        pending += [(prefix, inner) for inner in (shape.items, shape.values) if inner is not None]
        for each in shape.objects:
            if (prefix, each) not in seen:
                seen.add((prefix, each))
                found |= {prefix + name: declared for name, declared in each.fields.items()}
                pending += [(f"{name}.", inner) for name, inner in each.inner.items()]
    return found


class _ShapeFinder:
    """`is_for_history`: find only the fields that stored type marks cover, so that no mark ever changes."""

    def __init__(self, *, is_for_history: bool) -> None:
        self._is_for_history = is_for_history
        self._known: dict[Any, ObjectShape] = {}

    def shape_of(self, annotations: list[Any], outer: tuple[Any, ...]) -> JsonShape | None:
        """Return the shape of a value that has one of these annotations; None if it cannot contain an object."""
        shape = JsonShape()
        lists: list[Any] = []
        values: list[Any] = []
        annotations = [each for each in annotations if each not in outer]  # a `type` statement may contain itself
        for option in self._options_of(annotations):
            kind = typing.get_origin(option) or option
            if not isinstance(kind, type):
                continue
            if (fields := self._fields_of(kind)) is not None:
                (shape.arrays if _is_array(kind) else shape.objects).append(self._object_shape(option, fields))
            elif issubclass(kind, Mapping):
                values += typing.get_args(option)[1:]
            elif issubclass(kind, Collection) and not issubclass(kind, str | bytes):
                lists.append(option)
        items = [item for option in lists for item in typing.get_args(option)]
        shape.items = self.shape_of(items, (*outer, *annotations)) if items else None
        shape.values = self.shape_of(values, (*outer, *annotations)) if values else None
        if lists:  # an array of any length may be that list
            is_mixed = len(lists) == 1 and shape.items and ... not in items and items.count(items[0]) < len(items)
            shape.arrays = [self._tuple_shape(items, (*outer, *annotations))] if is_mixed else []
        return shape if shape.objects or shape.arrays or shape.items or shape.values else None

    def _options_of(self, annotations: Iterable[Any]) -> Iterator[Any]:
        for option in (option for annotation in annotations for option in options_of(annotation)):
            if self._is_for_history:
                yield option
            elif isinstance(option, typing.TypeVar):
                yield from self._options_of([option.__bound__, *option.__constraints__])
            elif typing.get_origin(option) is typing.Final:
                yield from self._options_of(typing.get_args(option))
            else:
                yield option

    def _fields_of(self, kind: type) -> list[DeclaredField] | None:
        fields = declared_fields(kind)
        return _other_fields(kind) if fields is None and not self._is_for_history else fields

    def _tuple_shape(self, annotations: list[Any], outer: tuple[Any, ...]) -> ObjectShape:
        """Only its position shows which class an item of `tuple[A, B]` has."""
        shapes = by_name([self.shape_of([each], outer) for each in annotations])
        return ObjectShape(inner={at: each for at, each in shapes.items() if each}, names={*shapes}, is_tuple=True)

    def _object_shape(self, annotation: Any, fields: list[DeclaredField]) -> ObjectShape:
        """`annotation`: a class, with the arguments of a generic one."""
        if annotation in self._known:
            return self._known[annotation]
        kind = typing.get_origin(annotation) or annotation
        arguments = dict(zip(getattr(kind, "__parameters__", ()), typing.get_args(annotation), strict=False))
        shape = self._known[annotation] = ObjectShape()  # before its fields, which may have this class again
        if issubclass(kind, msgspec.Struct) and (tag := kind.__struct_config__.tag_field):
            tag = "0" if _is_array(kind) else tag
            shape.tags[tag] = [kind.__struct_config__.tag]
            shape.names.add(tag)
        if _is_array(kind):
            fields = [each._replace(json_name=str(at)) for at, each in enumerate(fields, len(shape.tags))]
        for each in fields:
            shape.fields[each.json_name] = each
            shape.names.update((each.json_name, *each.aliases))
            if typing.get_origin(each.annotation) is Literal:
                shape.tags[each.json_name] = [getattr(one, "value", one) for one in typing.get_args(each.annotation)]
            if inner := self.shape_of([_with_arguments(each.annotation, arguments)], ()):
                shape.inner[each.json_name] = inner
        shape.renamed = {old: each.json_name for each in fields for old in each.aliases if old not in shape.fields}
        return shape


def _is_array(kind: type) -> bool:
    """Return whether a class with fields is stored as a JSON array."""
    return issubclass(kind, tuple) or (issubclass(kind, msgspec.Struct) and kind.__struct_config__.array_like)


def _other_fields(kind: Any) -> list[DeclaredField] | None:
    """Return the fields of an `array_like` struct, a NamedTuple, a class of attrs, or a model without fields."""
    if hasattr(kind, "model_validate_json"):
        return []
    if hasattr(kind, "__attrs_attrs__"):
        names = [each.name for each in kind.__attrs_attrs__]
    elif _is_array(kind) and not issubclass(kind, tuple):
        names = kind.__struct_fields__
    elif _is_array(kind) and hasattr(kind, "_fields"):
        names = kind._fields
    else:
        return None
    hints = {}
    with suppress(NameError, TypeError, SyntaxError):  # attrs accepts any text as an annotation
        hints = typing.get_type_hints(kind)
    return [DeclaredField(name, name, hints.get(name, Any)) for name in names]


def _with_arguments(annotation: Any, arguments: dict[Any, Any]) -> Any:
    """Replace the type variables in an annotation."""
    if isinstance(annotation, typing.TypeVar):
        return arguments.get(annotation, annotation)
    if arguments and typing.get_origin(annotation) and (variables := getattr(annotation, "__parameters__", ())):
        return annotation[tuple(arguments.get(each, each) for each in variables)]
    return annotation


def options_of(annotation: Any) -> Iterator[Any]:
    """Yield the members of a union, without what only wraps a type."""
    origin = typing.get_origin(annotation)
    if origin in (Union, types.UnionType):
        for member in typing.get_args(annotation):
            yield from options_of(member)
    elif origin is Annotated:
        yield from options_of(typing.get_args(annotation)[0])
    elif origin is None and (inner := getattr(annotation, "__supertype__", getattr(annotation, "__value__", None))):
        yield from options_of(inner)  # of a NewType, or of a `type` statement
    elif getattr(annotation, "__pydantic_root_model__", False):
        yield from options_of(annotation.model_fields["root"].annotation)
    else:
        yield annotation


def declared_fields(kind: Any) -> list[DeclaredField] | None:
    """Return the fields of a class that is stored as a JSON object; None for any other class."""
    if not getattr(kind, "__pydantic_complete__", True) and hasattr(kind, "model_rebuild"):
        kind.model_rebuild(raise_errors=False)  # it names a class that was defined after it
    try:
        if pydantic_fields := getattr(kind, "model_fields", None) or getattr(kind, "__pydantic_fields__", None):
            return [_pydantic_field(kind, name, info) for name, info in pydantic_fields.items()]
        if issubclass(kind, msgspec.Struct) and not kind.__struct_config__.array_like:
            fields = msgspec.structs.fields(kind)
            return [_class_field(each, each.encode_name, each.type, msgspec.NODEFAULT) for each in fields]
        if dataclasses.is_dataclass(kind):
            hints = typing.get_type_hints(kind)
            return [
                _class_field(each, each.name, hints[each.name], dataclasses.MISSING)
                for each in dataclasses.fields(kind)
            ]
        if issubclass(kind, dict) and hasattr(kind, "__required_keys__"):
            return [DeclaredField(name, name, hint) for name, hint in typing.get_type_hints(kind).items()]
    except NameError:  # pydantic also resolves names that are local to a function
        pass
    return None


def _class_field(info: Any, json_name: str, annotation: Any, missing: object) -> DeclaredField:
    """Convert a field of a dataclass or a struct. `missing`: what its library has in place of a default."""
    return DeclaredField(
        info.name,
        json_name,
        annotation,
        is_required=info.default is missing and info.default_factory is missing,
        default=None if info.default is missing else info.default,
        factory=None if info.default_factory is missing else info.default_factory,
    )


def _pydantic_field(model: Any, name: str, info: Any) -> DeclaredField:
    json_name = info.serialization_alias or name
    alias = info.validation_alias or name
    choices = getattr(alias, "choices", [alias])
    read = [each if isinstance(each, str) else each.path[0] for each in choices]
    config = getattr(model, "model_config", {})
    if config.get("populate_by_name") or config.get("validate_by_name"):
        read.append(name)
    aliases = tuple(sorted({*read} - {json_name}))
    default = None if info.is_required() or info.default_factory else info.default
    return DeclaredField(name, json_name, info.annotation, info.is_required(), default, info.default_factory, aliases)

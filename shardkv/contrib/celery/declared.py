"""`DeclaredQueue`: the answer to `queue_declare`, which counts the messages only if they are asked for."""

from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Any, Self

from amqp.protocol import queue_declare_ok_t


class DeclaredQueue(queue_declare_ok_t):
    """Every publisher declares its queue, and counting takes as long as the queue is."""

    _count: Callable[[], int]

    def __new__(cls, queue: str, count: Callable[[], int]) -> Self:
        self: Self = super().__new__(cls, queue, 0, 0)
        self._count = count
        return self

    @cached_property
    def message_count(self) -> int:
        return self._count()

    def __iter__(self) -> Iterator[Any]:
        return iter((self.queue, self.message_count, self.consumer_count))

    def __getitem__(self, index: Any) -> Any:
        return self.queue if index == 0 else (*self,)[index]  # kombu reads the name of an anonymous queue this way

    def __repr__(self) -> str:
        return repr(queue_declare_ok_t(*self))

    def __reduce__(self) -> tuple[Any, ...]:
        return queue_declare_ok_t, (*self,)

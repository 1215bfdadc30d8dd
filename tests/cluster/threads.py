"""Work in several threads at once."""

import threading
from collections.abc import Callable


def in_threads(*works: Callable[[], None]) -> None:
    """Run them at the same time; the first surprise is raised."""
    surprises: list[BaseException] = []

    def carefully(work: Callable[[], None]) -> None:
        try:
            work()
        except BaseException as error:  # noqa: BLE001 - told by the test's own thread
            surprises.append(error)

    threads = [threading.Thread(target=carefully, args=(work,), daemon=True) for work in works]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive(), "a call did not end"
    if surprises:
        raise surprises[0]

"""The loop of every import: a task for each part reads its batches, and hands them to the destination.

Invariant: a task is safe to repeat.
"""

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial

from shardkv.importing.key_notations import KeyNotations, Notations, add_notations
from shardkv.importing.parts import InputPart, RowRules
from shardkv.importing.reader import ImportBatch
from shardkv.importing.tasks import ImportMeter, Note, TaskMap, run_tasks

type Destination[R] = Callable[[InputPart, Iterator[ImportBatch], Note], R]
"""Takes the batches of one part, and returns a receipt. With workers, both are pickled."""


@dataclass
class _PartReport:
    rows: int = 0
    notes: list[str] = field(default_factory=list)
    notations: Notations = field(default_factory=dict)


def run_parts[R](
    parts: list[InputPart], rules: RowRules, destination: Destination[R], task_map: TaskMap | None, meter: ImportMeter
) -> Iterator[tuple[InputPart, R]]:
    """Yield each part that is finished, with its receipt."""
    task = partial(_run_part, rules, destination, meter if task_map is None else None)
    notations = KeyNotations()
    for number, (receipt, report) in run_tasks(task_map, task, parts):
        part = parts[number]
        notations.check(part.name, report.notations)
        yield part, receipt
        meter.advance(part.size, report.rows, report.notes)


def _run_part[R](
    rules: RowRules, destination: Destination[R], meter: ImportMeter | None, part: InputPart
) -> tuple[R, _PartReport]:
    """`meter`: None on a worker, which reports only at the end."""
    report = _PartReport()

    def counted(batches: Iterator[ImportBatch]) -> Iterator[ImportBatch]:
        for batch in batches:
            yield batch
            if batch.bad is not None:
                raise batch.bad
            report.rows += len(batch.keys)
            add_notations(report.notations, batch.key_samples)
            if meter is not None:
                meter.within_task(batch.done, report.rows)

    with closing(part.batches(rules, meter.remark if meter else report.notes.append)) as batches:
        return destination(part, counted(batches), meter.note if meter else report.notes.append), report

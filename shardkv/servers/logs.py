"""The log of a process: one line for each event, `time level process event key=value ...`, in a file that rotates.

Standard output and standard error are redirected to the file, so it also has tracebacks at exit and messages of C
libraries. They are redirected again after each rotation, and if the file was moved or deleted.

Invariants: a log has at most `files_kept` + 1 files of about `bytes_max` each. Disk errors neither stop the process nor
keep it from starting: until the file can be written again, lines are lost or go to the original standard error.
"""

import logging
import os
import threading
import time
from contextlib import nullcontext, suppress
from pathlib import Path

from shardkv.base.data_directory import open_private

LOG_BYTES_MAX = 8 * 1024 * 1024
LOG_FILES_KEPT = 3
CHECK_INTERVAL_S = 2.0

_LINE_FORMAT = "{asctime} {levelname} {process_name} {message}"
_STDOUT, _STDERR = 1, 2


def configure_logging(
    process_name: str,
    *,
    log_file: Path | None,
    level: str = "info",
    bytes_max: int = LOG_BYTES_MAX,
    files_kept: int = LOG_FILES_KEPT,
) -> None:
    """Write the log of this process, its standard output and its standard error to `log_file`. None: log to stderr.

    `files_kept`: number of older files to keep, of which `name.1` is the newest. The last three arguments are the keys
    of `[logs]` in a configuration.
    """
    handler: logging.Handler
    if log_file is None:
        handler = logging.StreamHandler()
    else:
        handler = RotatingLog(log_file, bytes_max=bytes_max, files_kept=files_kept)
    formatter = logging.Formatter(_LINE_FORMAT, style="{", defaults={"process_name": process_name})
    formatter.converter = time.gmtime
    formatter.default_time_format, formatter.default_msec_format = "%Y-%m-%dT%H:%M:%S", "%s.%03dZ"
    handler.setFormatter(formatter)
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())


class RotatingLog(logging.Handler):
    """Appends to `path`. At `bytes_max` the file is renamed to `path`.1, that one to `path`.2, and so on.

    If the file was moved or deleted, it is created again with the next line, or after CHECK_INTERVAL_S at the latest,
    so that the raw output of a process that logs nothing is not lost.
    """

    def __init__(self, path: Path, *, bytes_max: int, files_kept: int) -> None:
        super().__init__()
        self._path = path
        self._bytes_max = bytes_max
        self._files_kept = files_kept
        try:
            self._redirect_output()
        except OSError as error:
            with suppress(OSError):
                os.write(_STDERR, f"The log {path} cannot be written: {error.strerror}.\n".encode(errors="replace"))
        threading.Thread(target=self._check_file_periodically, name="log", daemon=True).start()

    def _check_file_periodically(self) -> None:
        while True:
            time.sleep(CHECK_INTERVAL_S)
            with self.lock or nullcontext(), suppress(OSError):
                self._prepare_file(0)

    def emit(self, record: logging.LogRecord) -> None:
        line = (self.format(record) + "\n").encode(errors="backslashreplace")
        with suppress(OSError):
            self._prepare_file(len(line))
        with suppress(OSError):
            os.write(_STDERR, line)

    def _prepare_file(self, size: int) -> None:
        """Ensure that `path` is open, and rotate it if `size` more bytes would exceed the limit."""
        current = os.fstat(_STDERR)
        try:
            in_place = os.path.samestat(current, os.stat(self._path))
        except FileNotFoundError:
            in_place = False
        if not in_place:
            self._redirect_output()
        elif current.st_size + size > self._bytes_max:
            self._rotate()

    def _rotate(self) -> None:
        for number in range(self._files_kept, 0, -1):
            older = self._numbered(number - 1)
            if older.exists():
                os.replace(older, self._numbered(number))
        if self._files_kept == 0:
            self._path.unlink(missing_ok=True)
        self._redirect_output()

    def _numbered(self, number: int) -> Path:
        return self._path.with_name(f"{self._path.name}.{number}") if number else self._path

    def _redirect_output(self) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        opened = open_private(self._path, os.O_WRONLY | os.O_APPEND)
        os.dup2(opened, _STDOUT)
        os.dup2(opened, _STDERR)
        os.close(opened)

"""The pytest plugin of a worker: it collects a file only when the pool hands it over, and reports each test.

The pool sends a file with the tests that have passed already and the slice to run, and None at the end. The worker
answers with (state, test, text) for each test, and with None after the file.
"""

import gc
import os
from multiprocessing.connection import Connection

import pytest

CAPTURED_CHARACTERS_MAX = 5000


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--channel", type=int, help="the descriptor of the connection to the pool")


def pytest_configure(config: pytest.Config) -> None:
    descriptor = config.getoption("channel")
    os.set_inheritable(descriptor, False)
    config.pluginmanager.register(FileByFile(Connection(descriptor)))


class FileByFile:
    def __init__(self, channel: Connection) -> None:
        self._channel = channel
        self._modules = {}
        self._has_passed = True
        """Whether all phases of the current test have passed so far."""

    @pytest.hookimpl(tryfirst=True)
    def pytest_make_collect_report(self, collector: pytest.Collector) -> pytest.CollectReport | None:
        """Let pytest find the folders and their fixtures, but import no file of tests yet."""
        if not isinstance(collector, pytest.Module) or collector.nodeid in self._modules:
            return None
        self._modules[collector.nodeid] = collector
        return pytest.CollectReport(collector.nodeid, "passed", None, [])

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        while request := self._channel.recv():
            file, passed, part = request
            self._run(self._modules[file], passed, part)
            self._channel.send(None)
        session._setupstate.teardown_exact(None)  # here an error gives an exit code that the pool notices
        return True

    def _run(self, module: pytest.Module, passed: set[str], part: slice) -> None:
        session = module.session
        session._setupstate.teardown_exact(module)  # the fixtures of the previous folder
        items = [item for item in self._collect(module)[part] if item.nodeid not in passed]
        # After the last test, pytest keeps the fixtures that the file's folder has.
        for item, following in zip(items, [*items[1:], module.parent], strict=False):
            self._has_passed = True
            item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
            if self._has_passed:
                self._channel.send(("passed", item.nodeid, ""))

    def _collect(self, module: pytest.Module) -> list[pytest.Item]:
        """Modules and collected tests stay to the end: spare the garbage collector its walks through them."""
        gc.collect()
        items = list(module.session.genitems(module))
        module.config.hook.pytest_collection_modifyitems(session=module.session, config=module.config, items=items)
        gc.freeze()
        return items

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.failed:
            captured = [f"--- {title}\n{text[-CAPTURED_CHARACTERS_MAX:]}" for title, text in report.sections]
            state, text = "failed", "\n".join([report.longreprtext, *captured])
        elif hasattr(report, "wasxfail"):
            state, text = "skipped", f"expected to fail: {report.wasxfail}"
        elif report.skipped:
            state, text = "skipped", report.longrepr[2].removeprefix("Skipped: ")
        else:
            return
        self._has_passed = False
        self._channel.send((state, report.nodeid, text))

    pytest_collectreport = pytest_runtest_logreport

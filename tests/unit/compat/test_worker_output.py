"""A library can stop the printing of workers' output in the middle of a session, as AutoGluon does."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from ftray.base.wire.messages import LogLines
from ftray.compat.ray_only._private import ray_logging
from ftray.driver.output import OutputPrinter


def test_output_ends_when_the_printer_is_removed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    printer = OutputPrinter()
    monkeypatch.setattr(ray_logging, "current_session", lambda: SimpleNamespace(_ftray_printer=printer))
    for handler, line in (("another", "shown"), ("ray_print_logs", "hidden")):
        ray_logging.global_worker_stdstream_dispatcher.remove_handler(handler)
        printer(LogLines(((1, "fit", 7, line),), 0))
    printer.close()
    printed = capsys.readouterr().out
    assert "shown" in printed and "hidden" not in printed

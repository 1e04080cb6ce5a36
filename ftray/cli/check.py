"""`ftray check`: checks a saved history for linearizability with `ftray/chaos/checkers`.

Role: shell. Reads files or standard input, and loads the model.
"""

from __future__ import annotations

import json
import sys
from importlib import import_module
from typing import IO, TYPE_CHECKING, Any

import click

from ftray.cli.options import json_option

if TYPE_CHECKING:
    from ftray.chaos.checkers.history import History
    from ftray.chaos.checkers.models import Model


def _model(ctx: click.Context, param: click.Parameter, value: str) -> Model:
    """Loads a built-in model by case-insensitive name, or `module:Class`, also from the working directory."""
    from ftray.base.user_input.files import suggest_names
    from ftray.chaos.checkers import models

    module_name, _, name = value.rpartition(":")
    ours = {each.__name__: each for each in models.MODELS}
    if not module_name:
        by_name = {each.lower(): made for each, made in ours.items()}
        found: Any = by_name.get(value.lower().replace("-", "").replace("_", ""))
        if found is None:
            raise click.BadParameter(f"there is no model {value!r}{suggest_names(value, ours)}, and module:Class")
    else:
        sys.path.insert(0, "")
        try:
            found = getattr(import_module(module_name), name)
        except (ImportError, AttributeError, ValueError) as error:
            raise click.BadParameter(f"{value!r} can't be imported: {error}") from None
        finally:
            sys.path.remove("")
        if not (isinstance(found, type) and issubclass(found, models.Model)):
            raise click.BadParameter(f"{value!r} is not a subclass of ftray.chaos.checkers.models.Model")
    model: Model = found()
    return model


def _history(file: IO[bytes], model: Model) -> History:
    """Reads a history and validates it for the model. Raises click.UsageError with the location of an error."""
    from ftray.base.user_input.files import UserFileError, text_of
    from ftray.chaos.checkers.history import History, HistoryError, MalformedLineError

    try:
        lines = text_of(file.read()).split("\n")
        history = History.from_lines(lines)
        for each in history:
            try:
                model.check(each)
            except HistoryError as error:
                number = next(at for at, line in enumerate(lines, 1) if each in History.from_lines([line]))
                raise MalformedLineError(number, str(error)) from None
    except (HistoryError, UserFileError, OSError) as error:
        raise click.UsageError(f"{file.name}: {error}") from None
    return history


@click.command("check")
@click.argument("files", nargs=-1, required=True, type=click.File("rb"), metavar="HISTORY..")
@click.option("--model", required=True, callback=_model, metavar="MODEL", help="The model, such as KeyValue.")
@click.option("--steps-max", type=click.IntRange(1), help="The search budget.  [default: 500,000]")
@json_option
def command(files: tuple[IO[bytes], ...], model: Model, steps_max: int | None, as_json: bool) -> None:
    """Check whether a history is linearizable: whether a single correct object could have produced it.

    A history has one JSON object per line and operation, as ftray.chaos.checkers.history writes it; - reads standard
    input. Several files are merged, and must share a clock. Models are Register, CasRegister, KeyValue, NamedActors,
    ExactlyOnceCounter, FifoQueue, SetOfValues, or your own as module:Class.

    \b
    Examples:
      ftray check history.jsonl --model CasRegister
      ftray check clients/*.jsonl --model mymodels:Lock

    \b
    Exit codes:
      0  linearizable
      1  not linearizable, or the budget ran out
      2  usage error or invalid history
    """
    from ftray.base.wire.text import shown
    from ftray.chaos.checkers.history import HistoryError, merged
    from ftray.chaos.checkers.linearizability import STEPS_MAX, check

    try:
        report = check(merged([_history(file, model) for file in files]), model, steps_max=steps_max or STEPS_MAX)
    except HistoryError as error:
        raise click.UsageError(str(error)) from None
    if as_json:
        answer = {
            "ok": report.ok,
            "verdict": report.verdict.value,
            "report": str(report),
            "operations": report.operations,
            "keys": report.parts,
            "steps": report.steps,
        }
        click.echo(json.dumps(answer))
    else:
        click.echo(shown(str(report)))
    sys.exit(0 if report.ok else 1)

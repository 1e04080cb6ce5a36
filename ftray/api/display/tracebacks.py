"""Words an uncaught error of ftray for its user: what failed first, and then only the program's own frames.

Role: for `sys.excepthook` and IPython. The exception itself is unchanged, so other tools show all of it.

Rejected: removing the frames in `get` (a debugger needs them); clearing a `TaskError`'s `__cause__`, which Python shows
as a bare type before the traceback (programs read it).
"""

from __future__ import annotations

from ftray.base.serialization.errors import CHAIN_MAX, capture, describe_error, wants_full_tracebacks
from ftray.base.wire.text import visible
from ftray.exceptions import ActorDiedError, FtrayError, TaskError

HEADLINE_CHARS_MAX = 200


def is_shortened(error: BaseException) -> bool:
    """Whether the error is ftray's, or was raised while one was handled. Any other may be a fault of ftray."""
    link: BaseException | None = error
    for _ in range(CHAIN_MAX):
        if link is None or isinstance(link, FtrayError):
            break
        link = link.__cause__ or (None if link.__suppress_context__ else link.__context__)
    return isinstance(link, FtrayError) and not wants_full_tracebacks()


def format_uncaught(error: BaseException, skipped: int = 0) -> str:
    """Formats an uncaught exception. `skipped` is the number of outermost frames that belong to a shell."""
    captured = capture(error)
    del captured.stack[:skipped]
    failed = error.__cause__ if isinstance(error, ActorDiedError) else error  # Its constructor may have raised.
    if not isinstance(failed, TaskError):
        return "".join(captured.format())
    remote = TaskError._fields(failed).get("traceback_str", "").rstrip()
    if remote in str(error):
        captured.__cause__ = None
    text = "".join(captured.format())
    if isinstance(error, SyntaxError):  # Python shows its fields instead of its text.
        text += f"{error}\n"
    return f"{headline(failed)}\n{text}"


def headline(error: TaskError) -> str:
    """The task that raised, those that waited for it, and its exception."""
    names: list[str] = []
    link: object = error
    while isinstance(link, TaskError) and len(names) < CHAIN_MAX:
        fields = TaskError._fields(link)
        names.append(fields.get("function_name") or "a task")
        link = fields.get("cause")
    if isinstance(link, BaseException):
        kind, message, _ = describe_error(link)
        what = kind + (": " + message.strip().partition("\n")[0] if message.strip() else "")
    else:  # Of a constructor's error, only the text arrives.
        what = fields.get("traceback_str", "").strip().rpartition("\n")[2] or "an error"
    callers = f" (called by {', '.join(reversed(names[:-1]))})" if len(names) > 1 else ""
    return visible(f"{names[-1]}{callers} failed with {what}", HEADLINE_CHARS_MAX)

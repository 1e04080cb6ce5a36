"""What a worker has used for a function's results, and whether it is still the same.

Role: shell; it reads source files, packages and variables. `gather` runs in the worker that computes, and `differences`
in one that could compute now. Both measure the same subjects in the same way: the first as its process has loaded them,
the second as they are on disk.
"""

from __future__ import annotations

import ast
import os
import re
import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from hashlib import blake2b

import msgspec

from ftray.features.checkpoints import packages, watching
from ftray.features.checkpoints.fingerprint import Fingerprinter, UnstableError
from ftray.features.checkpoints.outline import CONSTANT, Reference
from ftray.features.checkpoints.packages import read
from ftray.features.checkpoints.reach import Reach
from ftray.features.checkpoints.sources import Loaded, Modules
from ftray.features.checkpoints.watching import Note, Place, Watcher
from ftray.runtime_env import THREAD_VARIABLES

NOTES_MAX = 10_000
_OF_THE_WORKER = re.compile(
    rf"(FTRAY|RAY)_.*|.*_VISIBLE_(DEVICES|CORES|CHIPS)|{'|'.join(THREAD_VARIABLES)}|HOSTNAME|PYTEST_CURRENT_TEST"
)
"""Variables that say where a task runs."""
_OF_THE_SESSION = re.compile(
    r".*(PATH|HOME|TMP|TEMP|TMPDIR|PROXY|TOKEN|SECRET|PASSWORD|CREDENTIAL|_KEY|_KEY_ID|COLOR|CACHE_DIR)S?(_.*)?|"
    r"(SLURM|KUBERNETES|SSH|XDG|TERM|JPY|VSCODE|CONDA|COVERAGE|COV_CORE)(_.*)?|"
    r"USER(NAME)?|L(OG)?NAME|SHELL|PWD|COLUMNS|LINES|DISPLAY|VIRTUAL_ENV|COLORTERM|_",
    re.IGNORECASE,
)
"""Variables that count only if the user's own code reads them."""
_NAMES_VARIABLE = re.compile(r"[A-Z][A-Z0-9_]+")
_LISTING = frozenset(("iter_modules", "walk_packages", "listdir", "scandir", "glob", "iterdir"))
_LOCAL_TIME = frozenset(
    ("astimezone", "ctime", "fromtimestamp", "localtime", "mktime", "now", "strftime", "timestamp", "today", "tzname")
)


class Uses(msgspec.Struct):
    """What is known of a function in one process; it only grows."""

    roots: dict[Reference, bool] = {}
    words: set[str] = set()
    """The names and strings in the code that has travelled with it."""
    notes: set[Note] = set()
    reach: Reach | None = None
    """What the function could reach at the last report."""


class Evidence(msgspec.Struct, omit_defaults=True):
    """All but `facts` and `doubt` say what to measure."""

    roots: list[tuple[Reference, bool]] = []
    attributes: list[str] = []
    modules: list[str] = []
    paths: dict[str, str] = {}
    """The paths of modules and packages, for code that extends `sys.path` itself. Relative, if inside the working
    directory."""
    by_path: list[str] = []
    """The modules that an import would not have found there."""
    variables: list[str] = []
    assigned: list[str] = []
    """The ones among `variables` that another task has set in the worker. They count with their present values."""
    state: list[tuple[str, str]] = []
    """The globals that other tasks set. They count by their values in the worker."""
    scanned: list[str] | None = None
    """If it has gone through all variables: words in the names of those that count."""
    declared: bool = False
    """All variables of its runtime environment count."""
    command_line: bool = False
    """Whether `sys.argv` counts."""
    files: list[str] = []
    listed: list[str] = []
    """Packages whose modules it may have listed."""
    others: list[tuple[str, ...]] = []
    facts: dict[str, bytes] = {}
    """Hashes, by words that name their subjects in messages."""
    doubt: str = ""
    """Why this evidence matches nothing."""


class Surroundings(msgspec.Struct):
    """What a process knows beside its modules."""

    variables: Mapping[str, str]
    declared: Mapping[str, str]
    """The variables of its runtime environment."""
    hook: str
    other: Callable[[tuple[str, ...]], tuple[str, bytes]]
    """The fact about a named actor, or about the setup hook."""


HOOK = "hook"


def gather(watcher: Watcher, uses: Uses, here: Surroundings) -> Evidence:
    watcher.add_unseen()
    loaded = dict(watcher.loaded)
    view = Modules(loaded)
    reach = Reach(view.find, [name for name in loaded if name not in watcher.unseen or not watcher.shared])
    reach.attributes |= uses.words & watching.TELLING
    roots = dict(uses.roots)
    notes = uses.notes | watcher.common
    if {"sys", "modules"} <= uses.words:
        roots["sys", "modules"] = False
    _close_over(reach, watcher, loaded, roots, notes)
    uses.reach = reach
    if len(notes) > NOTES_MAX:
        return Evidence(doubt=f"it has used more than {NOTES_MAX:,} variables and modules")
    evidence = _subjects(reach, view, roots, notes, uses.words | reach.strings | reach.attributes, here)
    if not watcher.shared:
        others = {
            name
            for name in watcher.assigned
            if (watching.VARIABLE, name) in notes and (watching.ASSIGNED, name) not in notes
        }
        evidence.assigned = sorted(others.intersection(evidence.variables))
        evidence.state = [(module, name) for module, name in reach.set_by_others(roots)]
    changed = _changed_since_loading(reach, view, watcher)
    if changed:
        return Evidence(doubt=f"{changed[0]} was changed after its worker had loaded it")
    evidence.facts = _measure(evidence, reach, view, here)
    return evidence if evidence.facts else Evidence()


def _close_over(
    reach: Reach, watcher: Watcher, loaded: Mapping[str, Loaded], roots: dict[Reference, bool], notes: set[Note]
) -> None:
    """Extends `reach`, `roots` and `notes` by what each implies for the others, until nothing is new."""
    while True:
        roots.update((note[1:], False) for note in notes if note[0] == watching.NAME)
        reach.attributes.update(note[1] for note in notes if note[0] == watching.WORD)
        for reference, called in roots.items():
            reach.use(reference, called)
        reach.finish()
        found = {note for place, each in list(watcher.notes.items()) if is_reached(place, reach) for note in set(each)}
        # The driver's modules are many. One that changes what the task uses has to name its module.
        used = {target.module.rpartition(".")[2].encode() for target in reach.targets if target.name}
        more = [x for x, each in loaded.items() if x not in reach.outlines and _mentions(each.source or b"", used)]
        for name in more:
            reach.load(name)
        if found <= notes and not reach.outlines.keys() & more:
            break
        notes |= found


def _changed_since_loading(reach: Reach, view: Modules, watcher: Watcher) -> list[str]:
    """The used modules and packages whose files differ from what this process has loaded."""
    changed = [f"the module {name}" for name in sorted(view.unknown & {target.module for target in reach.targets})]
    for name in sorted(reach.packages & watcher.stamps.keys()):
        if packages.stamp(watcher.stamps[name][0]) != watcher.stamps[name][1]:
            changed.append(f"the package {name}")
    return changed


def differences(evidence: Evidence, here: Surroundings) -> list[str]:
    """The subjects of the facts that are not the same here."""
    paths = {name: os.path.abspath(path) for name, path in evidence.paths.items() if os.path.exists(path)}
    view = Modules(paths={name: paths[name] for name in evidence.by_path if name in paths}, otherwise=paths)
    reach = Reach(view.find, evidence.modules)
    reach.attributes.update(evidence.attributes)
    for reference, called in evidence.roots:
        reach.use(reference, called)
    reach.finish()
    then = evidence.facts
    now = _measure(evidence, reach, view, here)
    found = [subject for subject in then | now if then.get(subject) != now.get(subject)]
    edited = [subject for subject in found if subject in then and subject in now]
    return [subject for subject in edited if not subject.startswith("the module ")] or found


def _mentions(source: bytes, names: set[bytes]) -> bool:
    return any(name in source for name in names)


def is_reached(place: Place, reach: Reach) -> bool:
    module, line = place
    if not line:
        return any(package.partition(".")[0] == module for package in reach.packages)
    outline = reach.outlines.get(module)
    return outline is not None and any(statement in reach.counted for statement in outline.at(line))


def _subjects(
    reach: Reach, view: Modules, roots: dict[Reference, bool], notes: set[Note], words: set[str], here: Surroundings
) -> Evidence:
    evidence = Evidence(sorted(roots.items()), sorted(reach.attributes & watching.TELLING), sorted(reach.outlines))
    by_import = Modules()
    folder = ""
    with suppress(FileNotFoundError):  # A task may leave its worker in a temporary folder.
        folder = os.path.join(os.getcwd(), "")
    for name in (*evidence.modules, *sorted(reach.packages & view.places.keys())):
        if path := view.path_of(name):
            evidence.paths[name] = path.removeprefix(folder)
            evidence.by_path += [name] * (by_import.importable(name) != path)

    _add_variables(evidence, reach, notes, words)
    evidence.command_line = not words.isdisjoint(("argv", "parse_args", "parse_known_args"))
    files = {word for word in words if word.endswith(".py") and word.isprintable() and os.path.isfile(word)}
    evidence.files = sorted(files if words & {"exec", "run_path"} else ())
    if reach.packages & {"dotenv", "pydantic_settings"}:
        evidence.files.append(".env")
    if words & _LISTING:
        parents = {note[1].rpartition(".")[0] for note in notes if note[0] == watching.NAME}
        evidence.listed = sorted(parents & reach.outlines.keys())
    evidence.others = sorted(note for note in notes if note[0] == watching.ACTOR) + [(HOOK,)] * bool(here.hook)
    return evidence


def _add_variables(evidence: Evidence, reach: Reach, notes: set[Note], words: set[str]) -> None:
    """Adds the environment variables that the task has read, or may have read."""
    names = {note[1] for note in notes if note[0] == watching.VARIABLE}
    guessed = {note[1] for note in notes if note[0] == watching.LIBRARY_VARIABLE}
    if not words.isdisjoint(("environ", "getenv")):  # It may have been read before the hooks.
        guessed.update(filter(_NAMES_VARIABLE.fullmatch, words))
    if words & _LOCAL_TIME:
        guessed.add("TZ")
    evidence.declared = (watching.SCAN, "all") in notes or "subprocess" in reach.packages
    names.update(name for name in guessed if not _OF_THE_SESSION.fullmatch(name))
    evidence.variables = sorted(name for name in names if name.isprintable() and not _OF_THE_WORKER.fullmatch(name))
    if (watching.SCAN, "all") in notes or (watching.SCAN, "") in notes:
        evidence.scanned = sorted({word.upper() for word in words if word.isidentifier()})


def _measure(evidence: Evidence, reach: Reach, view: Modules, here: Surroundings) -> dict[str, bytes]:
    facts = reach.digests()
    for name in sorted(reach.packages & view.places.keys()):
        place = view.places[name]
        facts[f"the package {name}"] = package_digest(name, place, packages.stamp(view.path_of(name) or place))
    facts.update(_named_variables(evidence, here))
    for module, name in evidence.state:
        facts[f"the value of {module}.{name}"] = _state(reach, module, name)
    if evidence.scanned is not None or evidence.declared:
        facts.update(_scanned_variables(evidence, here))
    if evidence.command_line:
        facts["the command line"] = _digest([ascii(sys.argv[1:])])
    for path in evidence.files:
        facts[f"the file {path}"] = _digest([read(path)])
    for name in evidence.listed:
        folders = [folder for folder in (view.locate(name) or ("", ()))[1] if os.path.isdir(folder)]
        entries = [each for folder in folders for each in sorted(os.listdir(folder)) if each != "__pycache__"]
        facts[f"the list of modules in {name}"] = _digest(entries)
    facts.update(map(here.other, evidence.others))
    facts.update((f"the module {name}", b"") for name in sorted(reach.missing))
    return facts


def _named_variables(evidence: Evidence, here: Surroundings) -> dict[str, bytes]:
    facts = {}
    for name in evidence.variables:
        facts[f"the variable {name}"] = _digest([here.variables.get(name)])
    for name in evidence.assigned:
        facts[f"the variable {name}"] = _digest([os.environ.get(name)])
    return facts


def _scanned_variables(evidence: Evidence, here: Surroundings) -> dict[str, bytes]:
    facts = {}
    facts["the variables"] = b""  # so that it is checked even if there are none yet
    for name in (*_matching(here.variables, evidence.scanned or []), *(here.declared if evidence.declared else ())):
        if name.isprintable() and not _OF_THE_WORKER.fullmatch(name) and not _OF_THE_SESSION.fullmatch(name):
            facts[f"the variable {name}"] = _digest([here.variables.get(name)])
    return facts


def _state(reach: Reach, module: str, name: str) -> bytes:
    """Empty while the global is as its module's source leaves it."""
    variables = getattr(sys.modules.get(module), "__dict__", {})
    if name not in variables or module not in reach.outlines:
        return b""
    value = variables[name]
    digest = Fingerprinter().digest
    try:
        found = digest(value, name)
    except UnstableError:  # such as a connection
        return _digest([type(value).__qualname__])
    for statement in reach.outlines[module].bound.get(name, ()):
        with suppress(ValueError):
            literal = getattr(statement.node, "value", "")
            if statement.kind == CONSTANT and digest(ast.literal_eval(literal), name) == found:
                return b""
    return b"" if isinstance(value, dict | list | set | deque) and not value else found


package_digest = lru_cache(maxsize=1024)(lambda name, place, stamp: packages.content_digest(name, place))


def _matching(variables: Iterable[str], words: list[str]) -> list[str]:
    """The variables whose names are words, end with one, or begin with one that looks like a prefix."""
    known = set(words)
    prefixes = tuple(word for word in words if word.endswith("_") and word[0] != "_")
    found = []
    for name in sorted(variables):
        parts = name.upper().split("_")
        if name.upper().startswith(prefixes) or any("_".join(parts[at:]) in known for at in range(len(parts))):
            found.append(name)
    return found


def _digest(values: Sequence[object]) -> bytes:
    return blake2b(ascii(values).encode(), digest_size=16).digest()

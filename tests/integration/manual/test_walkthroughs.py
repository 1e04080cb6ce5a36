"""The commands of the README and of the tutorial work as written, in order, and print what the pages say.

A ```python or ```toml block is saved on the first machine, under the last file name before it. In a ```console block,
`$ ` or `NAME$ ` begins a command for the shell of that machine, and the lines below it are its output. There `...` is
anything, and `<word>` is a value that later commands use. A block without a prompt has the rest of the output of the
first machine's last command, which runs beside the commands in between.
"""

from __future__ import annotations

import re
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
from support.machines import Machine, network
from support.processes import ROOT
from support.snippets import FENCE
from support.ssh_team import hide_python
from support.sshd import USER, SshClient, SshServer

PAGES = {"README.md": [""], "docs/tutorial.md": ["alpha", "beta"]}
"""Each page's machines, as its prompts name them."""
NOT_RUN = {
    "pip install .": (".ci/run", "make lint"),  # which first installs this tree with pip, into a new environment
    "make test": (".ci/run", "make test"),
    "make demo": ("tests/integration/manual/test_demo.py", '"-m", "ftray.demo"'),
}
"""Commands that install from a package index, with the file and the words that cover each instead."""
PROMPT = re.compile(r"^(\w*)\$ (.*)\n", re.MULTILINE)
EXIT = "<<exit>> "


@dataclass
class Save:
    name: str
    code: str


@dataclass
class Command:
    machine: str
    line: str
    prints: str
    goes_on: bool = False


@dataclass
class RestOfOutput:
    prints: str


def steps(text: str, first_machine: str) -> list[Save | Command | RestOfOutput]:
    found: list[Save | Command | RestOfOutput] = []
    for block in FENCE.finditer(text):
        language, body = block.groups()
        assert language in ("python", "toml", "console"), f"nothing would check this block:\n{block[0]}"
        if language != "console":
            found.append(Save(re.findall(r"`(\w+\.(?:py|toml))`", text[: block.start()])[-1], body))
            continue
        before, *parts = PROMPT.split(body)
        if before:
            [each for each in found if isinstance(each, Command) and each.machine == first_machine][-1].goes_on = True
            found.append(RestOfOutput(before))
        for machine, line, prints in zip(parts[::3], parts[1::3], parts[2::3], strict=True):
            found.append(Command(machine, line.partition("  #")[0].strip(), prints))
    return found


def page_steps(page: str) -> list[Save | Command | RestOfOutput]:
    return steps((ROOT / page).read_text(encoding="utf-8"), PAGES[page][0])


def pattern(prints: str) -> re.Pattern[str]:
    escaped = re.sub(r"<(\w+)>", r"(?P<\1>\\S+)", re.escape(prints))
    lines = re.sub(r"(?m)^\\\.\\\.\\\.\\\n", lambda _: r"(?:[^\n]*\n)*?", escaped)
    return re.compile(lines.replace(re.escape("..."), ".*?"), re.DOTALL)


class Terminal:
    """A new user's shell in an empty folder: it has none of the tests' variables. With `host`, it is a login there."""

    def __init__(self, machine: Machine, host: str = "") -> None:
        self.machine = machine
        if host:
            self._shell = machine.program_of("ssh", f"{USER}@{host}", "bash 2>&1")
            return
        machine.run("mkdir", "/tmp/project")
        variables = [f"PATH={Path(sys.executable).parent}:/usr/bin:/bin", f"PYTHONPATH={ROOT}", "HOME=/tmp"]
        self._shell = machine.program_of("env", "-i", "-C", "/tmp/project", *variables, "LANG=C.UTF-8", "bash")

    def save(self, name: str, code: str) -> None:
        self.machine.run("sh", "-c", 'printf %s "$1" >"$2"', "sh", code, f"/tmp/project/{name}")

    def type(self, line: str) -> None:
        self._shell.go_on(f'{{ {line}; }} </dev/null; echo "{EXIT}$?"')

    def expect(self, prints: str, then_exit: bool) -> dict[str, str]:
        """Reads the output up to the end of `prints`, or of the command. Returns the values of its `<word>`s."""
        wanted = pattern(prints)
        output = ""
        while then_exit or not wanted.fullmatch(output):
            line = self._shell.read("")
            if line.startswith(EXIT):
                assert then_exit and line == f"{EXIT}0", f"{line}, after:\n{self._shell.output}"
                break
            output += f"{line}\n"
        match = wanted.fullmatch(output)
        assert match, f"--- the page says\n{prints}--- but it printed\n{output}"
        return match.groupdict()


@pytest.mark.slow
@pytest.mark.waits
@pytest.mark.needs("namespaces", "sshd")
@pytest.mark.timeout(300)
@pytest.mark.parametrize("page", PAGES)
def test_the_commands_work_as_written(page: str) -> None:
    with network(len(PAGES[page])) as made:
        machines = dict(zip(PAGES[page], made, strict=True))
        for name, machine in machines.items():
            machine.run("hostname", name or "laptop")
            machine.names |= {other or "laptop": each.address for other, each in machines.items()}
        first = Terminal(made[0])
        terminals = {PAGES[page][0]: first}
        if others := PAGES[page][1:]:
            client = SshClient(made[0])
            for name, machine in machines.items():
                client.may_log_in(SshServer(machine), name)
            for name in others:
                hide_python(machines[name])
                terminals[name] = Terminal(made[0], name)
        values = {}
        for step in page_steps(page):
            if isinstance(step, Save):
                first.save(step.name, step.code)
            elif isinstance(step, RestOfOutput):
                first.expect(step.prints, then_exit=True)
            elif step.line not in NOT_RUN:
                terminals[step.machine].type(re.sub(r"<(\w+)>", lambda word: values[word[1]], step.line))
                values.update(terminals[step.machine].expect(step.prints, then_exit=not step.goes_on))


def test_the_commands_that_are_not_run_are_covered_elsewhere() -> None:
    shown = {step.line for page in PAGES for step in page_steps(page) if isinstance(step, Command)}
    assert NOT_RUN.keys() <= shown
    for file, words in NOT_RUN.values():
        assert words in (ROOT / file).read_text(encoding="utf-8")
    assert re.search(r"(?m)^demo:.*\n\t.*python -m ftray\.demo$", (ROOT / "Makefile").read_text(encoding="utf-8"))


@pytest.mark.parametrize(
    ("prints", "output", "fits"),
    [
        ("", "", True), ("", "a warning\n", False), ("1\n", "1\n2\n", False), ("...\n", "", True),
        ("...\n2\n...\n", "1\n2\n", True), ("...\n2\n", "12\n", False), ("a ... d\n", "a b\nc d\n", True),
    ],
)  # fmt: skip
def test_other_output_than_the_page_shows_is_noticed(prints: str, output: str, fits: bool) -> None:
    assert bool(pattern(prints).fullmatch(output)) == fits

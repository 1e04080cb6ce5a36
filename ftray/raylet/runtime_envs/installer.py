"""The installer process: builds one virtual environment for a project's packages and a `pip` or `uv` field.

Role: shell. It reads an `InstallRequest` as one line on stdin, and writes an `InstallResult` on stdout. It leads a
process group, which it kills when stdin closes: that happens on any exit of the node.

For a project, uv follows the driver's `Recipe`. The node adds credentials and ways to reach an index, but no index.

uv installs both fields, since it is much faster and needs no pip. For the field `pip`, pip itself runs if the user
asks for a version of it or gives an option that uv lacks. If the node has pip, it also runs when uv fails for another
reason than the requirements: it tolerates unreachable extra indexes and invalid metadata.

Rule: all text that leaves this process has its credentials hidden.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import threading
from collections.abc import Container, Iterable, Mapping
from pathlib import Path
from urllib.parse import unquote

import msgspec

from ftray.base import requirements
from ftray.base.requirements import INSTALL_OPTIONS, SECRET_NAME, WORKING_DIR, Option
from ftray.raylet.runtime_envs import pip_settings
from ftray.raylet.runtime_envs.installations import InstallRequest, InstallResult
from ftray.raylet.runtime_envs.layering import Layer
from ftray.raylet.runtime_envs.node_ftray import write_wheel
from ftray.raylet.runtime_envs.project_description import HERE, RECIPE_FILE, TURN_OFF, Recipe
from ftray.raylet.runtime_envs.requirement_files import NodeReader
from ftray.raylet.runtime_envs.stored_projects import PINS_FILE, Pins
from ftray.raylet.session.folders import remove_tree
from ftray.runtime_env import expand

MESSAGE_CHARS_MAX = 8_000
OUTPUT_BYTES_READ = 1 << 20
_VERDICTS = ("No solution found", "Failed to build", "build backend returned an error", "Hash mismatch")
"""Messages of uv about failures that pip would repeat."""
_OF_THE_NODE = re.compile(
    "UV_(INDEX_.*_(USERNAME|PASSWORD)|CREDENTIALS_DIR|KEYRING_PROVIDER|HTTP_.*|NATIVE_TLS|SYSTEM_CERTS|INSECURE_HOST"
    "|OFFLINE|CACHE_DIR|NO_CACHE|LINK_MODE|LOCK_TIMEOUT|CONCURRENT_.*|COMPILE_BYTECODE|GIT_LFS)"
)
"""The variables of uv that a node or `env_vars` may set for a project. They do not change what is installed."""


class InstallError(Exception):
    """The text is for the user, once its credentials are hidden."""


class Installer:
    """Installs one field into a layer. It adds the credentials that it meets to `secrets`."""

    def __init__(self, request: InstallRequest, layer: Layer, scratch: Path, secrets: list[str]) -> None:
        self._request = request
        self._tool = request.tool
        self._field = request.field
        self._layer = layer
        self._scratch = scratch
        in_values = {**os.environ, WORKING_DIR: request.working_dir}
        self._env_vars = expand(request.env_vars, in_values)
        self._environ = {**os.environ, **self._env_vars}
        self._tool_environ = _tool_environ(self._environ, layer, scratch)
        self._variables = {**self._field.get("variables", {}), **self._environ}
        used = requirements.variables_in(requirements.lines_of(self._tool, self._field))
        self.secrets = secrets
        secrets += _secrets_among(self._variables, {*used, *self._env_vars})

    def run(self) -> None:
        """Raises InstallError, ValueError or OSError."""
        os.chdir(self._request.working_dir or self._scratch)
        self._read_requirements()
        check = self._field[f"{self._tool}_check"]
        conflicts_before = self._conflicts() if check else []
        if self._tool == "uv":
            self._install_for_uv()
        else:
            self._install_for_pip()
        if self._layer.has_own("ftray"):
            raise InstallError("the requirements install another ftray, but workers must run the node's: remove it")
        if check and (conflicts := [line for line in self._conflicts() if line not in conflicts_before]):
            raise InstallError(f"{self._tool}_check found conflicts:\n" + "\n".join(conflicts))

    def _read_requirements(self) -> None:
        reader = self._reader = NodeReader(self._request.working_dir, self._variables, self._request.sent)
        for option in requirements.options_in(self._field.get(INSTALL_OPTIONS[self._tool], ())):
            reader.add_option(option, reader.packages)
        self._command_options, reader.options = reader.options, []
        reader.add_field(self._field)
        settings = {}
        if self._tool == "pip" or not pip_settings.has_uv_config(self._environ):
            settings = pip_settings.read_config(self._environ) | pip_settings.settings_in(os.environ)
        named = any(each.name in ("--index-url", "--index") for each in (*self._command_options, *reader.options))
        configured = pip_settings.configured_options(self._tool, settings, os.environ, self._env_vars, named)
        self._configured = pip_settings.usable(configured)
        self._options = [*self._configured, *self._command_options, *reader.options]
        self.secrets += _secrets_in(
            [*(option.line() for option in self._options), *reader.packages, *reader.constraints]
        )

    # --- choosing the tool --------------------------------------------------------------------------------------------

    def _install_for_uv(self) -> None:
        uv = _find_uv()
        if self._field.get("uv_version"):
            self._install_tool(self._tool_requirement())
            if (own := self._layer.folder / "bin" / "uv").exists():
                uv = str(own)
        self._uv_install(uv)

    def _install_for_pip(self) -> None:
        has_pip = "pip" in self._layer.node_distributions
        if self._field.get("pip_version"):
            self._install_tool(self._tool_requirement())
        elif not pip_settings.for_uv(self._options).unknown:
            try:
                self._uv_install(_find_uv())
            except InstallError as error:
                if not has_pip or any(verdict in str(error) for verdict in _VERDICTS):
                    raise
                try:
                    self._pip_install()
                except InstallError as second:
                    raise InstallError(f"{error}\n{second}") from None
            return
        elif not has_pip:
            bundled = sorted(Path(sysconfig.get_path("stdlib"), "ensurepip", "_bundled").glob("pip-*.whl"))
            self._install_tool(str(bundled[-1]) if bundled else "pip")
        self._pip_install()

    def _tool_requirement(self) -> str:
        version = self._field[f"{self._tool}_version"].strip()
        return f"{self._tool}{'==' if version[:1].isdigit() else ''}{version}"

    def _install_tool(self, requirement: str) -> None:
        """Installs pip or uv from the same index as the requirements."""
        options = pip_settings.for_uv(each for each in self._options if each.name != "--requirement")
        hosts = [each for each in options.arguments if each.startswith("--allow-insecure-host")]
        file = self._write("tool.txt", [*options.lines, requirement])
        command = self._uv_command(_find_uv(), "install", "-r", file, *hosts)
        _run("uv", command, self._uv_environ(options.variables), self._scratch)

    # --- running the tools --------------------------------------------------------------------------------------------

    def _uv_install(self, uv: str) -> None:
        options = pip_settings.for_uv(self._options)
        arguments = [word for each in options.unknown if each in self._command_options for word in _words(each)]
        lines = [each.line() for each in options.unknown if each not in self._command_options]
        files = self._files([*options.lines, *lines])
        command = self._uv_command(uv, "install", *files, *options.arguments, *arguments)
        try:
            _run("uv", command, self._uv_environ(options.variables), self._scratch)
        except InstallError as error:
            index = options.variables.get("UV_DEFAULT_INDEX")
            if index and "not found in the package registry" in " ".join(str(error).split()):
                # If another source has answered, uv does not mention a refusal.
                raise InstallError(f"{error}\nThe index is {index}. If it is private, check the credentials.") from None
            raise

    def _pip_install(self) -> None:
        environ = {**self._tool_environ, "PIP_USER": "0"}
        lines = []
        arguments = []
        indexes = [each for each in self._configured if each.name in ("--index-url", "--extra-index-url")]
        for option in (*indexes, *self._command_options):
            if option.name == "--proxy":
                environ["PIP_PROXY"] = option.value or ""
            elif option.name in ("--index-url", *pip_settings.IN_FILE):
                lines.append(option.line())
            else:
                arguments += _words(option)
        lines += [option.line() for option in self._reader.options]
        lines.sort(key=lambda line: not line.startswith("--index-url"))  # it discards the extra indexes before it
        quiet = ("--disable-pip-version-check", "--no-cache-dir", "--no-input", "--no-warn-script-location")
        command = [self._layer.python, "-P", "-m", "pip", "install", *quiet, *self._files(lines), *arguments]
        _run("pip", command, environ, self._scratch)

    def _conflicts(self) -> list[str]:
        """The unmet requirements of all packages, including the node's."""
        _, output = _call(self._uv_command(_find_uv(), "check"), self._uv_environ({}), self._scratch)
        return [line for line in output.splitlines() if not line.startswith(("Using ", "Checked ", "Found ", "All "))]

    def _uv_command(self, uv: str, command: str, *arguments: str) -> list[str]:
        return [uv, "pip", command, "--python", self._layer.python, *arguments]

    def _uv_environ(self, variables: Mapping[str, str]) -> dict[str, str]:
        # A shared cache would grow without limit. The empty project keeps uv from reading working_dir's settings.
        defaults = {"UV_CACHE_DIR": str(self._scratch / "cache"), "UV_PROJECT": str(self._scratch), "UV_NO_WRAP": "1"}
        if self._tool == "pip":
            defaults |= {"UV_INDEX_STRATEGY": "unsafe-best-match", "UV_NO_CONFIG": "1"}
        return {**defaults, **self._tool_environ, **variables}

    def _files(self, option_lines: list[str]) -> list[str]:
        arguments = ["-r", self._write("requirements.txt", [*option_lines, *self._reader.packages])]
        if self._reader.constraints:
            arguments += ["-c", self._write("constraints.txt", self._reader.constraints)]
        return arguments

    def _write(self, name: str, lines: list[str]) -> str:
        path = self._scratch / name
        path.write_bytes(os.fsencode("".join(f"{line}\n" for line in lines)))
        return str(path)


def follow_recipe(request: InstallRequest, layer: Layer, scratch: Path, secrets: list[str]) -> None:
    """Lets uv install a project's packages. Raises InstallError, ValueError or OSError."""
    folder = shutil.copytree(request.recipe, str(scratch / "recipe"))
    recipe = msgspec.json.decode(Path(folder, RECIPE_FILE).read_bytes(), type=Recipe)
    write_wheel(folder)
    for path in (Path(folder, name) for name in recipe.settings):
        path.write_bytes(path.read_bytes().replace(HERE.encode(), os.fsencode(folder)))
    given = {**os.environ, **expand(request.env_vars, os.environ)}
    secrets += _secrets_among(given, request.env_vars)
    environ = {name: text for name, text in given.items() if not name.startswith("UV_") or _OF_THE_NODE.fullmatch(name)}
    for name, text in recipe.variables.items():
        names_the_same_index = requirements.without_credentials(given.get(name, "")) == text
        environ[name] = given[name] if names_the_same_index else text.replace(HERE, folder)
    environ |= {"UV_PYTHON": layer.python, "UV_PROJECT_ENVIRONMENT": str(layer.folder), "UV_NO_WRAP": "1"}
    os.chdir(os.path.join(folder, recipe.directory))
    try:
        for words in recipe.commands:
            command = [_find_uv(), *(word.replace(HERE, folder) for word in words)]
            _run("uv", command, _tool_environ(environ, layer, scratch), scratch)
    except InstallError as error:
        raise InstallError(
            f"{error}\nEach node needs a route to the project's indexes, and its own credentials for them. {TURN_OFF}."
        ) from None


def build(request: InstallRequest, secrets: list[str]) -> int:
    """Returns the environment's size in bytes. Raises InstallError, ValueError or OSError."""
    layer = Layer(request.folder, request.linked_sites, request.is_isolated)
    layer.create()
    scratch = Path(request.folder, "scratch")
    scratch.mkdir(mode=0o700)
    if request.working_dir:  # A build writes into its sources, and later jobs must not find that among their files.
        request.working_dir = shutil.copytree(request.working_dir, str(scratch / "working_dir"))
    has_pins = bool(request.recipe) and Path(request.recipe, PINS_FILE).exists()
    if request.recipe and not has_pins:
        follow_recipe(request, layer, scratch, secrets)
    layer.add_placeholders()
    if has_pins:
        pins = msgspec.json.decode(Path(request.recipe, PINS_FILE).read_bytes(), type=Pins)
        for step in pins.steps(sysconfig.get_platform(), request.recipe):
            Installer(msgspec.structs.replace(request, tool="uv", field=step), layer, scratch, secrets).run()
    if request.tool:
        Installer(request, layer, scratch, secrets).run()
    layer.finish()
    remove_tree(str(scratch))
    return layer.size_bytes()


def _tool_environ(environ: Mapping[str, str], layer: Layer, scratch: Path) -> dict[str, str]:
    return {
        **{name: value for name, value in environ.items() if name not in ("FORCE_COLOR", "UV_SYSTEM_PYTHON")},
        "PATH": os.pathsep.join([str(layer.folder / "bin"), environ.get("PATH", os.defpath)]),
        "VIRTUAL_ENV": str(layer.folder),
        "TMPDIR": str(scratch),
        "NO_COLOR": "1",
        "GIT_TERMINAL_PROMPT": "0",
    }


def _run(name: str, command: list[str], environ: Mapping[str, str], scratch: Path) -> None:
    code, output = _call(command, environ, scratch)
    if code:
        how = f"exited with code {code}" if code > 0 else f"was killed by signal {-code}"
        lines = [line for line in output.splitlines() if not line.startswith("Using Python")]
        raise InstallError("\n".join([f"{name} {how}:", *lines]).replace(f"{scratch}/", ""))


def _call(command: list[str], environ: Mapping[str, str], scratch: Path) -> tuple[int, str]:
    """The exit code and the end of the output. Not through a pipe, which a build's daemon could keep open."""
    with open(scratch / "output", "w+b") as output:
        code = subprocess.call(command, env=environ, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        output.seek(max(0, output.seek(0, os.SEEK_END) - OUTPUT_BYTES_READ))
        return code, output.read().decode(errors="replace")


def _secrets_among(variables: Mapping[str, str], named: Container[str]) -> list[str]:
    """The credentials in the variables of installers, in the `named` ones, and in the URLs of any."""
    names = [name for name in variables if name in named or name.startswith(("PIP_", "UV_"))]
    whole = [variables[name] for name in names if SECRET_NAME.search(name) and not name.endswith("PROVIDER")]
    return whole + _secrets_in(variables.values())


def _secrets_in(texts: Iterable[str]) -> list[str]:
    return [form for text in texts for secret in requirements.secrets_in(text) for form in (secret, unquote(secret))]


def _words(option: Option) -> list[str]:
    return [option.name] if option.value is None else [option.name, option.value]


def _find_uv() -> str:
    try:
        import uv

        return str(uv.find_uv_bin())
    except ImportError, FileNotFoundError:
        raise InstallError(
            f"uv, a dependency of ftray, is missing on the node: install it for {sys.executable}"
        ) from None


def _end_with_node() -> None:
    while os.read(0, 1):
        pass
    os.killpg(0, signal.SIGKILL)


def main() -> None:
    request = msgspec.json.decode(sys.stdin.buffer.readline(), type=InstallRequest)
    threading.Thread(target=_end_with_node, daemon=True).start()
    secrets: list[str] = []
    try:
        result = InstallResult(size_bytes=build(request, secrets))
    except Exception as error:
        expected = isinstance(error, InstallError | ValueError | OSError)
        text = requirements.hide_credentials(str(error) if expected else f"{type(error).__name__}: {error}", secrets)
        if len(text) > MESSAGE_CHARS_MAX:
            text = f"{text[: MESSAGE_CHARS_MAX // 4]}\n[...]\n{text[-MESSAGE_CHARS_MAX * 3 // 4 :]}"
        result = InstallResult(error=text.encode(errors="replace").decode())
    sys.stdout.buffer.write(b"\n" + msgspec.json.encode(result) + b"\n")
    sys.stdout.buffer.flush()

"""Reads pip's configuration, and translates it and pip's options for uv, which ignores them.

Role: `read_config` reads files; the rest is pure.

Rules:
- The index is named by the first of: the requirements, the install options, `env_vars`, the node. At one level, the
  setting of the tool that the user chose comes before the other tool's.
- If the user names the index, the node's extra indexes are not asked: they could serve another package of that name.
- What may hold credentials goes into the requirements file or the environment, never into arguments.
"""

from __future__ import annotations

import configparser
import os
import sys
from collections.abc import Iterable, Mapping
from typing import NamedTuple
from urllib.parse import quote

from ftray.base.requirements import Option
from ftray.base.user_input.files import UserFileError, text_of

IN_FILE = ("--extra-index-url", "--find-links", "--no-index", "--requirement", "--constraint")
"""Options that both tools accept in a requirements file, and whose values may hold credentials."""
_AS_VARIABLES = {
    "--index-url": ("UV_DEFAULT_INDEX", "UV_INDEX_URL"), "--cert": ("SSL_CERT_FILE",),
    "--client-cert": ("SSL_CLIENT_CERT",), "--proxy": ("HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"),
    "--timeout": ("UV_HTTP_TIMEOUT",), "--default-timeout": ("UV_HTTP_TIMEOUT",), "--retries": ("UV_HTTP_RETRIES",),
}  # fmt: skip
_AS_ARGUMENTS = {
    "--no-deps": "--no-deps", "--require-hashes": "--require-hashes", "--no-build-isolation": "--no-build-isolation",
    "--pre": "--prerelease=allow", "--upgrade": "--upgrade", "--force-reinstall": "--reinstall",
    "--no-binary": "--no-binary", "--only-binary": "--only-binary", "--trusted-host": "--allow-insecure-host",
}  # fmt: skip
_WITHOUT_EFFECT = (
    "--disable-pip-version-check", "--no-cache-dir", "--no-warn-script-location", "--no-input", "--no-color", "--quiet",
    "--progress-bar", "--root-user-action", "--no-compile", "--no-warn-conflicts", "--break-system-packages",
)  # fmt: skip
_UV_INDEXES = ("UV_DEFAULT_INDEX", "UV_INDEX_URL", "UV_INDEX")
_FLAG_SETTINGS = ("no-index", "pre", "no-deps", "require-hashes")
_LIST_SETTINGS = ("extra-index-url", "find-links", "trusted-host", "no-binary", "only-binary", "constraint")
_PLAIN_SETTINGS = ("cert", "client-cert", "proxy", "timeout", "default-timeout", "retries")


class ForUv(NamedTuple):
    """Options in the forms that uv takes."""

    lines: list[str]
    arguments: list[str]
    variables: dict[str, str]
    unknown: list[Option]


def for_uv(options: Iterable[Option]) -> ForUv:
    """Later options override earlier ones."""
    found = ForUv([], [], {}, [])
    for option in options:
        name, value = option
        if name in IN_FILE:
            found.lines.append(option.line())
        elif name in _AS_VARIABLES and value is not None:
            number = name.endswith("timeout") and value.replace(".", "", 1).isdecimal()
            found.variables.update(dict.fromkeys(_AS_VARIABLES[name], str(int(float(value)) or 1) if number else value))
        elif name == "--index" and value is not None:
            found.variables["UV_INDEX"] = f"{found.variables.get('UV_INDEX', '')} {value}".strip()
        elif name in _AS_ARGUMENTS and value is not None:
            found.arguments.extend(f"{_AS_ARGUMENTS[name]}={each}" for each in value.split(","))
        elif name in _AS_ARGUMENTS:
            if _AS_ARGUMENTS[name] not in found.arguments:
                found.arguments.append(_AS_ARGUMENTS[name])
        elif name not in _WITHOUT_EFFECT:
            found.unknown.append(option)
    return found


def settings_in(variables: Mapping[str, str]) -> dict[str, str]:
    """pip's settings among environment variables."""
    return {_setting(name[4:]): value for name, value in variables.items() if name.startswith("PIP_") and value}


def configured_options(
    tool: str,
    node_settings: Mapping[str, str],
    node: Mapping[str, str],
    env_vars: Mapping[str, str],
    index_named: bool = False,
) -> list[Option]:
    """The options that pip's settings stand for. `node` has the node's environment variables, and `index_named` says
    that the requirements or install options name an index."""
    own_settings = settings_in(env_vars)
    of_uv = any(name in env_vars or (tool == "uv" and name in node) for name in _UV_INDEXES)
    replaced = ("extra-index-url",) if index_named or of_uv or "index-url" in own_settings else ()
    settings = {name: value for name, value in node_settings.items() if name not in replaced} | own_settings
    options = _options_of(settings)
    for level, variables in ((own_settings, env_vars), (node_settings, node)):
        pip_url = level.get("index-url")
        uv_url = variables.get("UV_DEFAULT_INDEX") or variables.get("UV_INDEX_URL")
        if index := (pip_url or uv_url if tool == "pip" else uv_url or pip_url):
            return [*options, Option("--index-url", index)]
    return options


def _options_of(settings: Mapping[str, str]) -> list[Option]:
    options = [Option(f"--{name}", settings[name]) for name in _PLAIN_SETTINGS if settings.get(name)]
    flags = [name for name in _FLAG_SETTINGS if settings.get(name, "").lower() in ("1", "true", "yes", "on", "y", "t")]
    options += [Option(f"--{name}") for name in flags]
    options += [Option(f"--{name}", each) for name in _LIST_SETTINGS for each in settings.get(name, "").split()]
    return options


def usable(options: Iterable[Option]) -> list[Option]:
    """Makes configured paths absolute, and drops missing folders of links, about which pip only warns."""
    kept = []
    for name, value in options:
        if name in ("--find-links", "--constraint") and value and "://" not in value:
            value = os.path.abspath(os.path.expanduser(value))
            if name == "--find-links":
                if not os.path.exists(value):
                    continue
                value = f"file://{quote(value)}"
        elif name == "--cert" and not os.path.exists(value or ""):
            continue
        kept.append(Option(name, value))
    return kept


def read_config(variables: Mapping[str, str]) -> dict[str, str]:
    """The settings of `pip install` in pip's configuration files. Raises ValueError for a damaged file."""
    named = variables.get("PIP_CONFIG_FILE", "")
    if named == os.devnull:
        return {}
    shared = (variables.get("XDG_CONFIG_DIRS") or "/etc/xdg").split(os.pathsep)
    paths = [*(f"{folder}/pip/pip.conf" for folder in shared), "/etc/pip.conf"]
    if not os.path.exists(named):
        paths += [f"{_home(variables)}/.pip/pip.conf", f"{_config_home(variables)}/pip/pip.conf"]
    sections: dict[str, dict[str, str]] = {"global": {}, "install": {}}
    for path in filter(os.path.isfile, (*paths, f"{sys.prefix}/pip.conf", named)):
        parser = configparser.RawConfigParser()
        try:
            with open(path, "rb") as file:
                parser.read_string(text_of(file.read()))
        except OSError:
            continue  # as pip does
        except UserFileError as error:
            raise ValueError(f"pip's configuration file {path}: {error}") from None
        except configparser.Error as error:  # its text quotes the line, which may hold a password
            raise ValueError(f"pip's configuration file {path} is damaged ({type(error).__name__})") from None
        for section in filter(parser.has_section, sections):
            sections[section].update({_setting(name): value for name, value in parser.items(section)})
    return sections["global"] | sections["install"]


def has_uv_config(variables: Mapping[str, str]) -> bool:
    """Whether the node has a configuration file for uv."""
    paths = (variables.get("UV_CONFIG_FILE", ""), f"{_config_home(variables)}/uv/uv.toml", "/etc/uv/uv.toml")
    return any(map(os.path.isfile, paths))


def _home(variables: Mapping[str, str]) -> str:
    return variables.get("HOME") or os.path.expanduser("~")


def _config_home(variables: Mapping[str, str]) -> str:
    return variables.get("XDG_CONFIG_HOME") or f"{_home(variables)}/.config"


def _setting(name: str) -> str:
    return name.lower().replace("_", "-").removeprefix("--")

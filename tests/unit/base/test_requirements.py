"""Requirements: their forms, files, cache keys, credentials, and pip's settings."""

from __future__ import annotations

import os
import pickle
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftray.base.requirements import LINES_MAX, TEXT_CHARS_MAX, Option, hide_credentials, logical_lines, options_in_line
from ftray.driver.packaging import read_requirements
from ftray.raylet.runtime_envs.installations import installation_key
from ftray.raylet.runtime_envs.pip_settings import configured_options, for_uv, read_config
from ftray.raylet.runtime_envs.requirement_files import NodeReader
from ftray.runtime_env import RuntimeEnv, decode, encode, merge, redacted

HERE = "${RAY_RUNTIME_ENV_CREATE_WORKING_DIR}"
URI, OTHER_URI = (f"gcs://ftray_pkg_{digit * 32}.zip" for digit in "01")


def test_forms_are_normalized_as_in_ray() -> None:
    env = RuntimeEnv(pip=["a", "# b", "", "a", "c  # why"], _ray_commit="1234", conda=None)
    assert env == {"pip": {"packages": ["a", "c"], "pip_check": False}}
    assert env.has_pip() and not env.has_uv() and env.pip_config() == env["pip"] and env.uv_config() == {}
    assert pickle.loads(pickle.dumps(env)) == decode(encode(env)) == RuntimeEnv.deserialize(env.serialize()) == env
    full = {"packages": ["a"], "uv_check": True, "uv_version": "==0.9", "uv_pip_install_options": ["--no-cache"]}
    assert RuntimeEnv(uv=full) == {"uv": full}
    assert RuntimeEnv(pip=[]) == {}


def test_a_child_s_packages_replace_those_of_either_tool() -> None:
    parent = RuntimeEnv(pip=["a"])
    assert merge(parent, RuntimeEnv(uv=["b"])) == RuntimeEnv(uv=["b"])
    assert merge(parent, RuntimeEnv(env_vars={"A": "1"}))["pip"] == parent["pip"]


@pytest.mark.parametrize(
    ("fields", "kind", "text"),
    [
        ({"pip": ["a"], "uv": ["a"]}, ValueError, "both 'pip' and 'uv'"),
        ({"pip": 3}, TypeError, "list of strings"),
        ({"pip": ["-i https://a:hunter2@b", 3]}, TypeError, "item 1"),
        ({"pip": {"pip_check": True}}, ValueError, "'packages' is missing"),
        ({"uv": {"packages": ["a"], "pip_check": True}}, ValueError, "unknown field 'pip_check'"),
        ({"pip": {"packages": ["a"], "pip_check": 1}}, TypeError, "must be a bool"),
        ({"pip": {"packages": ["a"], "pip_version": "1\n-e ."}}, ValueError, "version specifier"),
        ({"pip": {"packages": ["a"], "pip_install_options": "--pre"}}, TypeError, "list of strings"),
        ({"pip": ["--index-url"]}, ValueError, "needs a value"),
        ({"pip": ["a\0"]}, ValueError, "not text"),
        ({"pip": [f"a{number}" for number in range(LINES_MAX + 1)]}, ValueError, "over the limit"),
        ({"pip": ["a" * TEXT_CHARS_MAX]}, ValueError, "over the limit"),
        ({"pip": "requests"}, ValueError, "give a list"),
    ],
)
def test_bad_fields_are_explained(fields: dict[str, Any], kind: type[Exception], text: str) -> None:
    with pytest.raises(kind, match=text) as caught:
        read_requirements(fields)
    assert "hunter2" not in str(caught.value)


@given(st.text("a-#\\ \n\r\t\ufeff\xa0=", max_size=20))
def test_logical_lines_are_stable(text: str) -> None:
    lines = logical_lines(text)
    assert logical_lines("\n".join(lines)) == lines


def test_options_in_all_spellings() -> None:
    assert options_in_line('-ihttp://a --find-links="b c" -r d\\e.txt --pre') == [
        Option("--index-url", "http://a"), Option("--find-links", "b c"), Option("--requirement", "d\\e.txt"),
        Option("--pre"),
    ]  # fmt: skip


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_files_as_people_save_them(tmp_path: Path, encoding: str, newline: str) -> None:
    text = 'a==1 \\\n    --hash=sha256:00\n    # via café \\\nb; os_name == "posix"\t# why\n\nc @ http://x/c.zip#egg=c'
    (tmp_path / "r.txt").write_bytes(text.replace("\n", newline).encode(encoding))
    assert read_requirements({"uv": tmp_path / "r.txt"})["uv"]["packages"] == [
        "a==1     --hash=sha256:00", 'b; os_name == "posix"', "c @ http://x/c.zip#egg=c",
    ]  # fmt: skip


def test_nested_files_are_flattened_and_paths_follow_working_dir(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TOKEN", "from the submitter")
    project = tmp_path / "project"
    (project / "sub").mkdir(parents=True)
    (project / "a.whl").touch()
    (tmp_path / "outside.whl").touch()
    (project / "all.txt").write_text("-r sub/more.txt\n-e .[dev]\n../outside.whl\n-i http://${TOKEN}@x\n")
    (project / "sub" / "more.txt").write_text("a[x] @ ../a.whl ; os_name == 'posix'\n-c pins.txt\n-f .\n")
    (project / "sub" / "pins.txt").write_text("b<2\n")
    env = read_requirements({"pip": "all.txt", "working_dir": project})
    assert env["pip"] == {
        "packages": [
            f"--find-links {HERE}/sub", "--index-url http://${TOKEN}@x", f"a[x] @ {HERE}/a.whl ; os_name == 'posix'",
            f"{HERE}/.[dev]", str(tmp_path / "outside.whl"),
        ],
        "constraints": ["b<2"], "variables": {"TOKEN": "from the submitter"}, "pip_check": False,
    }  # fmt: skip
    assert read_requirements(env) == env
    reader = NodeReader(str(project), {"TOKEN": "t"})
    reader.add_field(env["pip"])
    assert reader.options == [Option("--find-links", f"file://{project}/sub"), Option("--index-url", "http://t@x")]
    assert reader.packages[:2] == [f"a[x] @ file://{project}/a.whl  ; os_name == 'posix'", f"{project}[dev]"]
    with pytest.raises(ValueError, match="TOKEN}, which is not set"):
        NodeReader(str(project), {}).add_field(env["pip"])


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (b"-r r.txt", "includes itself"), (b"-r gone.txt", "'gone.txt', named in"), (b"-r pipe", "not a regular file"),
        (b"first\r\n" + "second\r\n".encode("utf-16-le"), "mixes encodings"),
        (b"-r empty\n" * 101, "more than 100 files"),
    ],
    ids=range(5),
)  # fmt: skip
def test_bad_files_are_explained(tmp_path: Path, content: bytes, text: str) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "empty").touch()
    (tmp_path / "r.txt").write_bytes(content)
    with pytest.raises(ValueError, match=text):
        read_requirements({"pip": tmp_path / "r.txt"})


def test_the_key_covers_what_decides_the_packages() -> None:
    def key(*packages: str, working_dir: str = URI, **env_vars: str) -> str:
        return installation_key(RuntimeEnv(pip=packages, working_dir=working_dir, env_vars=env_vars))[0]

    assert key("a", "b") == key("b", "a", working_dir=OTHER_URI, STAGE="test")
    assert key("a") != key("a", PIP_INDEX_URL="http://x")
    assert key("a==${V}", V="1") != key("a==${V}", V="2")
    assert key("-i x", "-i y", "a") != key("-i y", "-i x", "a")
    for line in ("a.whl", f"{HERE}/a", "-f links", "-r r.txt", "a @ file:a.whl"):
        assert key(line) != key(line, working_dir=OTHER_URI)


@pytest.mark.parametrize(
    "url", ["https://ada:hunter2@x/y", "https://hunter2@x", "http://a@b.c:hunter2@x", "http://a:hunter2/+@x:80/y",
            "https://x/y?a=1&token=hunter2"],
)  # fmt: skip
def test_credentials_are_hidden(url: str) -> None:
    env = {
        "pip": {"packages": [f"-i {url}", "-f http://${WORD}@z"], "variables": {"WORD": "hunter2"}},
        "env_vars": {"PIP_INDEX_URL": url, "WORD": "hunter2", "UV_INDEX_A_PASSWORD": "hunter2", "STAGE": "test"},
    }
    shown = redacted(env)
    assert "hunter2" not in repr(shown) and shown["env_vars"]["STAGE"] == "test" and "x" in shown["pip"]["packages"][0]


def test_urls_without_credentials_stay() -> None:
    text = "git+https://host:8080/a.git@v1 and https://host/a@b"
    assert hide_credentials(text) == text


def test_pip_s_configuration_is_translated_for_uv(tmp_path: Path) -> None:
    (tmp_path / "pip.conf").write_text(
        "[global]\ntimeout = 9\n[install]\ntimeout = 2.5\nindex_url = http://a:50%@node\nextra-index-url =\n  b\n  c\n"
        "trusted-host = node\nfind-links =\nconstraint =\nno-index = false\n", "utf-8-sig",
    )  # fmt: skip
    settings = read_config({"PIP_CONFIG_FILE": str(tmp_path / "pip.conf")})
    found = for_uv(configured_options("pip", settings, {}, {}))
    assert found.lines == ["--extra-index-url b", "--extra-index-url c"]
    assert found.arguments == ["--allow-insecure-host=node"]
    assert (found.variables["UV_DEFAULT_INDEX"], found.variables["UV_HTTP_TIMEOUT"]) == ("http://a:50%@node", "2")


@pytest.mark.parametrize(
    ("tool", "env_vars", "index"),
    [("pip", {}, "pip"), ("uv", {}, "uv"), ("pip", {"UV_INDEX_URL": "a"}, "a"), ("uv", {"PIP_INDEX_URL": "a"}, "a")],
)
def test_the_nearest_index_wins(tool: str, env_vars: dict[str, str], index: str) -> None:
    assert configured_options(tool, {"index-url": "pip"}, {"UV_INDEX_URL": "uv"}, env_vars) == [("--index-url", index)]


def test_the_node_s_extra_indexes_do_not_compete_with_a_named_index() -> None:
    node = {"extra-index-url": "public"}
    assert configured_options("pip", node, {}, {}) == [("--extra-index-url", "public")]
    assert configured_options("pip", node, {}, {}, index_named=True) == []
    assert configured_options("uv", node, {}, {"UV_INDEX_URL": "own"}) == [("--index-url", "own")]
    assert configured_options("uv", node, {"UV_INDEX": "own"}, {}) == []

"""Which files of a folder an upload sends: git's ignore rules, secrets and links. All secrets here are made up."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from pathlib import Path

import msgspec
import pytest

from ftray.base.wire.tokens import Tokens
from ftray.driver.file_selection import Patterns, select_files
from ftray.exceptions import RuntimeEnvSetupError
from ftray.gcs import journal_format
from ftray.gcs.state import snapshot
from ftray.operations.admin import backup_file

BODY = "MIIEvQIBADANBgkqhkiG9w0BAQEFAASCBKcwggSjAgEAAoIBAQC7VJTUt9Us8cKj\n"
TOKEN = "0123456789abcdef" * 4


def key(kind: str = "", headers: str = "") -> str:
    return f"-----BEGIN {kind}PRIVATE KEY-----\n{headers}{BODY}-----END {kind}PRIVATE KEY-----\n"


def write(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


def touch(root: Path, names: str) -> Path:
    return write(root, dict.fromkeys(names.split(), "x"))


def git(folder: Path, *arguments: str) -> None:
    identity = ("-c", "user.name=a", "-c", "user.email=a@example.com")
    subprocess.run(["git", "-C", str(folder), *identity, *arguments], check=True, capture_output=True)


def sent(folder: Path, *excludes: str, defaults: tuple[str, ...] = ()) -> list[str]:
    selection = select_files("working_dir", str(folder), 1 << 20, Patterns(excludes, defaults))
    names = (member.name for member, _ in selection.read() if not member.is_dir)
    return sorted(name for name in names if not name.endswith("ignore"))


def notice(folder: Path, *excludes: str) -> str:
    selection = select_files("working_dir", str(folder), 1 << 20, Patterns(excludes))
    list(selection.read())
    return selection.notice()


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    return write(tmp_path / "home", {".config/git/ignore": "*.global\n"})


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    top = write(tmp_path / "repository", {".gitignore": "*.log\n!keep.log\nbuild/\n/app/anchored\n"})
    git(top, "init")
    write(top, {".git/info/exclude": "*.local\n"})
    return top


def disable_git(how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if how == "no git":
        monkeypatch.setenv("PATH", "/nonexistent")
    elif how == "another owner":
        monkeypatch.setenv("GIT_TEST_ASSUME_DIFFERENT_OWNER", "1")


with_and_without_git = pytest.mark.parametrize("how", ["git", "no git", "another owner"])


# --- git's rules ----------------------------------------------------------------------------------------------------


@with_and_without_git
def test_all_of_gits_ignore_files_apply(repository: Path, how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    app = touch(
        repository / "app", "a.py a.log keep.log a.local a.global anchored build/x sub/anchored sub/b.log ä.log"
    )
    write(app, {"sub/.gitignore": "!b.log\n"})
    disable_git(how, monkeypatch)
    assert sent(app) == ["a.py", "keep.log", "sub/anchored", "sub/b.log"]
    assert sent(repository) == [f"app/{name}" for name in sent(app)]


@pytest.mark.parametrize("how", ["git", "another owner"])
def test_configured_excludes_file_applies(
    repository: Path, home: Path, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(home, {".gitconfig": "[core]\nexcludesFile = ~/mine\n", "mine": "*.mine\n"})
    disable_git(how, monkeypatch)
    assert sent(touch(repository, "a.py a.mine")) == ["a.py"]


@with_and_without_git
def test_worktree_follows_its_repositorys_rules(repository: Path, how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    git(repository, "add", ".")
    git(repository, "commit", "-m", "first")
    git(repository, "worktree", "add", "../other")
    disable_git(how, monkeypatch)
    assert sent(touch(repository.parent / "other", "a.py a.log a.local")) == ["a.py"]


def test_tracked_file_is_sent_although_a_rule_matches(repository: Path) -> None:
    touch(repository, "tracked.log other.log build/tracked build/other")
    git(repository, "add", "--force", "tracked.log", "build/tracked")
    assert sent(repository) == ["build/tracked", "tracked.log"]


@pytest.mark.parametrize("is_submodule", [False, True])
def test_nested_repository_has_its_own_rules(repository: Path, is_submodule: bool) -> None:
    inner = touch(repository / "inner", "a.py a.log a.tmp a.own")
    git(inner, "init")
    write(inner, {".gitignore": "*.tmp\n", ".git/info/exclude": "*.own\n"})
    if is_submodule:
        git(inner, "add", "a.py")
        git(inner, "commit", "-m", "first")
        git(repository, "submodule", "add", "./inner")
        git(repository, "submodule", "absorbgitdirs")
    assert sent(repository, ".gitmodules") == ["inner/a.log", "inner/a.py"]


def test_parents_rules_apply_only_in_a_repository(tmp_path: Path) -> None:
    top = write(tmp_path / "top", {".gitignore": "*.log\n", "app/.gitignore": "*.tmp\n"})
    app = touch(top / "app", "a.py a.log a.tmp")
    assert sent(app) == ["a.log", "a.py"]
    (top / ".git").mkdir()  # Git does not take this for a repository.
    assert sent(app) == ["a.py"]


@with_and_without_git
@pytest.mark.parametrize("name", ["build", "build/lib", ".venv/site/package"])
def test_named_folder_is_sent_although_git_ignores_it(
    repository: Path, name: str, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(repository, {".venv/.gitignore": "*\n", f"{name}/.gitignore": "*.tmp\n"})
    disable_git(how, monkeypatch)
    assert sent(touch(repository / name, "a.py a.log a.tmp .env")) == ["a.log", "a.py"]


def test_named_folder_with_only_ignored_files_sends_none(repository: Path) -> None:
    assert sent(touch(repository / "logs", "a.log sub/b.log")) == []


@with_and_without_git
def test_negated_pattern_asks_for_an_ignored_file(repository: Path, how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    touch(repository, "logs/deep/a.log logs/deep/b.log build/x build/c.log")
    disable_git(how, monkeypatch)
    assert sent(repository, "!a.log", "!build/") == ["build/x", "logs/deep/a.log"]


def test_gitignore_in_utf_16_applies_in_a_repository(repository: Path) -> None:
    (repository / ".gitignore").write_text("*.tmp\n", "utf-16")
    assert sent(touch(repository, "a.py a.tmp")) == ["a.py"]


def test_unusable_ignore_file_of_a_parent_is_an_error(repository: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    os.truncate(repository / ".gitignore", 2 << 20)
    disable_git("no git", monkeypatch)
    with pytest.raises(RuntimeEnvSetupError, match=r"repository/\.gitignore \(patterns of more than"):
        sent(touch(repository / "app", "a.py"))


def test_repositorys_configuration_runs_no_command(repository: Path, tmp_path: Path) -> None:
    app = touch(repository / "app", "a.py a.log")
    git(repository, "add", ".")
    git(repository, "config", "core.fsmonitor", f"touch {tmp_path}/ran; false")
    assert sent(app) == ["a.py"]
    assert not (tmp_path / "ran").exists()


def test_variables_of_a_git_hook_do_not_select_another_repository(
    repository: Path, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    git(home, "init")
    monkeypatch.setenv("GIT_DIR", str(home / ".git"))
    assert sent(touch(repository / "app", "a.py a.log a.local")) == ["a.py"]


# --- secrets --------------------------------------------------------------------------------------------------------

SECRETS = {
    ".env": "A=1",
    "sub/.env.production": "A=1",
    "prod.env": "A=1",
    ".envrc": "export A=1",
    "id_ed25519": "x",
    "tls.ca.key": "x",
    "client.p12": "x",
    "server.pem": "-----BEGIN CERTIFICATE-----\n" + BODY * 30 + key(),
    "deploy": key("OPENSSH "),
    "old": key("RSA ", "Proc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\n").replace("\n", "\r\n"),
    "account.json": json.dumps({"private_key": key()}),
    "token": TOKEN + "\n",
    "tokens.1": msgspec.json.encode(Tokens(bytes.fromhex(TOKEN))).decode(),
    "ftray.conf": f"FTRAY_TOKEN={TOKEN}\n",
}
HARMLESS = {
    "ca.pem": "-----BEGIN CERTIFICATE-----\n" + BODY,
    "id_ed25519.pub": "ssh-ed25519 AAAA",
    "README.md": "The file begins with -----BEGIN PRIVATE KEY-----\nand stays private. Set FTRAY_TOKEN=...",
    "self_test.py": f"KEY = '''{key()}'''",
    "library.so": "\0" + key(),
    "data.sha256": TOKEN,
    "data/tokens.1": '["the", "words"]',
}


def test_secrets_stay_also_if_git_tracks_them(repository: Path) -> None:
    write(repository, SECRETS | HARMLESS | {".gitignore": "!.env\n"})
    git(repository, "add", ".")
    assert sent(repository) == sorted(HARMLESS)


@pytest.mark.parametrize(
    "data",
    [
        backup_file.MAGIC + bytes(9),
        journal_format.MAGIC + bytes(9),
        snapshot.MAGIC + bytes(9),
        key().encode("utf-16"),
        bytes.fromhex("308204bd020100300d06092a864886f70d"),  # RSA in PKCS #8
        bytes.fromhex("302e020100300506032b657004220420"),  # Ed25519 in PKCS #8
        bytes.fromhex("308204a40201000282010100"),  # PKCS #1
        bytes.fromhex("3081a40201010430"),  # SEC 1
    ],
)
def test_binary_secrets_stay(tmp_path: Path, data: bytes) -> None:
    app = touch(tmp_path / "app", "a.py")
    (app / "data").write_bytes(data)
    (app / "certificate.der").write_bytes(bytes.fromhex("3082030930820171a003020102"))
    assert sent(app) == ["a.py", "certificate.der"]
    assert "data" in sent(app, "!data")


def test_file_with_the_senders_token_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FTRAY_TOKEN", TOKEN)
    assert sent(write(tmp_path / "app", {"scrape.yml": f"credentials: {TOKEN}", "a.py": ""})) == ["a.py"]


def test_only_a_pattern_of_the_user_that_names_a_secret_sends_it(tmp_path: Path) -> None:
    app = write(tmp_path / "app", SECRETS)
    assert sent(app, "!.env", "!server.pem", "!*.p12") == [".env", "client.p12", "server.pem"]
    assert sent(app, "!*.pem", "!*.conf", "!t*", "!sub/*") == []
    assert all(name in notice(app, "!*.conf") for name in SECRETS)
    assert sent(app, "!*", "!sub/", defaults=("!*.pem",)) == []
    assert sent(write(app, {".ftrayignore": "!deploy\n"})) == ["deploy"]


# --- links ----------------------------------------------------------------------------------------------------------


def link(root: Path, **targets: str) -> Path:
    for name, target in targets.items():
        (root / name).symlink_to(target)
    return root


def test_links_inside_the_folder_are_followed(tmp_path: Path) -> None:
    app = link(touch(tmp_path / "app", "sub/a.py"), file="sub/a.py", folder="sub", chain="../app/folder")
    link(app / "sub", up="..", again="a.py", itself="itself")
    names = [f"{folder}/{name}" for folder in ("chain", "folder", "sub") for name in ("a.py", "again")]
    assert sent(app) == sorted(["file", *names])
    assert sent(link(tmp_path, alias="app") / "alias") == sent(app)


def test_links_out_of_the_folder_are_followed_only_on_request(repository: Path) -> None:
    link(touch(repository / "app-data", "notes a.log .env"), further="../../home")
    app = link(touch(repository / "app", "a.py"), file="../app-data/notes", folder="../app-data")
    assert sent(app) == sent(app, "!*/") == ["a.py"]
    assert sent(app, "!folder", "file") == ["a.py", "folder/notes"]


def test_link_does_not_reveal_a_file_that_stays(repository: Path) -> None:
    write(touch(repository, ".env app/anchored app/a.py build/x"), {"app/deploy": key()})
    link(repository, settings=".env", alias="app", output="build", **{"key.py": "app/deploy"})
    assert sent(repository) == ["alias/a.py", "app/a.py"]


# --- the notice -----------------------------------------------------------------------------------------------------


def test_notice_names_what_stays_in_one_short_line(repository: Path) -> None:
    touch(repository, ".env build/x __pycache__/a.pyc .venv/x a.pyc mine " + " ".join(f"{n}.log" for n in range(99)))
    link(write(repository, {"deploy": key(), ".git/info/exclude": "*.pyc"}), outside="..", gone="nowhere")
    os.mkfifo(repository / "pipe")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(repository / "socket"))
    assert notice(repository, "mine") == (
        f"working_dir: not uploaded from {repository}: .env, deploy (secrets); outside (links out of the folder); "
        "gone (links to nothing that is sent); 0.log, 1.log, 10.log, 11.log, 12.log and 95 more (ignored by git); "
        "pipe, socket (sockets, pipes or devices). To send one, add !NAME to `excludes` or to a .ftrayignore file"
    )
    assert notice(touch(repository / "clean", "a.py __pycache__/a.pyc")) == ""

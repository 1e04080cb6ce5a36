"""Cluster files: what they mean, and how their mistakes are reported."""

from __future__ import annotations

import types
from pathlib import Path

import msgspec
import pytest

from ftray.autoscaler import providers
from ftray.autoscaler.cluster_file import FILE_BYTES_MAX, ClusterFileError, parse_cluster_file, read_cluster_file
from ftray.autoscaler.spec import ClusterSpec, FilePath, NodeType
from ftray.base.user_input.files import UserFileError

FILE = """\
name = "lab"
max_nodes = 8
idle_timeout_s = 5

[head]
count = 3
gcs_dir = "state"

[node_types.small]
resources = { CPU = 2, memory = "4GB", disk = 0.5 }
labels = { zone = "Zürich" }
min_nodes = 1
object_store_memory = "64MiB"

[node_types.small.provider]
env = { A = "b" }
"""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_is_read_however_it_was_saved(encoding: str) -> None:
    file = parse_cluster_file(FILE.replace("\n", "\r\n").encode(encoding), "/srv")
    small = NodeType(
        name="small", resources={"CPU": 2, "memory": 4e9, "disk": 0.5}, labels={"zone": "Zürich"}, min_nodes=1,
        max_nodes=8, object_store_bytes=64 << 20, options={"env": {"A": "b"}},
    )  # fmt: skip
    assert file.spec == ClusterSpec(name="lab", node_types=(small,), max_nodes=8, idle_timeout_s=5)
    assert (file.head.count, file.head.gcs_dir, file.head.num_cpus) == (3, "/srv/state", 0)


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ('"lab"', '"My Lab"', "name: use up to 40"),
        ("max_nodes = 8", "max_nodes =\u00a08", "line 2"),
        ("max_nodes = 8", "max_workers = 8", "max_workers: unknown key; did you mean 'max_nodes'?"),
        ("max_nodes = 8", "max_nodes = -1", "max_nodes: "),
        ("max_nodes = 8", "max_nodes = 1000000", "100000"),
        ("max_nodes = 8", "", "node_types.small: max_nodes is missing"),
        ("_s = 5", "_s = nan", "idle_timeout_s: expected a finite number"),
        ("_s = 5", '_s = "inf"', "idle_timeout_s: expected a finite number"),
        ("_s = 5", "_s = 00:05:00", "idle_timeout_s: put a date or time in quotes"),
        ("[head]", '[provider]\ntype = "kubernets"\n[head]', "did you mean 'kubernetes'?"),
        ("[head]", "[provider]\nregion = 1\n[head]", "provider.region: unknown key"),
        ("count = 3", "count = 2", "head.count: a cluster has 1, 3 or 5"),
        ("count = 3", "idle_timeout_s = 2", "belongs at the top"),
        ("count = 3", 'address = "a:1"', "head.gcs_dir: with address"),
        ("count = 3", 'address = "a"', "head.address: "),
        ("[node_types.small]", "[node_types.head]\n[node_types.small]", "reserved"),
        ("CPU = 2", "cpu = 2", "resources.cpu: write CPU"),
        ("CPU = 2", "CPU = -2", "resources.CPU: "),
        ("CPU = 2", "CPU = true", "resources.CPU: "),
        ("CPU = 2", "GPU = 1.5", "resources.GPU: "),
        ('"4GB"', '"4 gigs"', "resources.memory: '4 gigs' is not a size"),
        ('"4GB"', "4", 'such as "4GB"'),
        ('zone = "Zürich"', 'a = "b", zone = 1', "labels.zone: "),
        ("zone", '"ftray.io/node-id"', "reserved"),
        ("min_nodes = 1", "min_nodes = 9", "min_nodes: 9 is above max_nodes, 8"),
        ("min_nodes = 1", "min_nodes = 9\nmax_nodes = 9", "below the sum of all min_nodes"),
        ("env =", "evn =", "provider.evn: unknown key; did you mean 'env'?"),
        ('A = "b"', 'A = "\\u0000"', "provider.env.A: text cannot"),
    ],
)
def test_a_mistake_names_its_key(old: str, new: str, words: str) -> None:
    with pytest.raises(UserFileError) as raised:
        parse_cluster_file(FILE.replace(old, new).encode(), "/srv")
    assert words in str(raised.value)


class Mount(msgspec.Struct):
    source: FilePath


class Options(msgspec.Struct):
    config: FilePath | None = None
    mounts: list[Mount] = []
    rate: int = 1

    def __post_init__(self) -> None:
        if self.rate > 9:
            raise ValueError("rate must be below 10")


def test_a_providers_settings_are_checked_and_resolved(monkeypatch: pytest.MonkeyPatch) -> None:
    module = types.SimpleNamespace(Options=Options, NodeOptions=providers.module_of("local").NodeOptions)
    monkeypatch.setattr(providers, "module_of", lambda name: module)

    def read(settings: str) -> object:
        return parse_cluster_file(f"{FILE}[provider]\n{settings}".encode(), "/srv").spec.provider_options

    assert read('config = "../c"\nmounts = [{ source = "m" }]') == {"config": "/c", "mounts": [{"source": "/srv/m"}]}
    with pytest.raises(UserFileError, match=r"provider\.rate: rate must be below 10"):
        read('config = "c"\nrate = 10')
    with pytest.raises(UserFileError, match=r"sorce: .*did you mean 'source'"):
        read('mounts = [{ sorce = "m" }]')


def test_the_example_is_valid() -> None:
    file = read_cluster_file(Path(__file__).parents[3] / "docs" / "examples" / "cluster.toml")
    assert [each.max_nodes for each in file.spec.node_types] == [4, 1]


def test_files_that_are_no_cluster_files(tmp_path: Path) -> None:
    for name, data, words in [
        ("empty.toml", b"", "there is no node type"),
        ("ray.yaml", b"cluster_name: a\n", "line 1.*TOML, not YAML"),
        ("large.toml", b"#" * (FILE_BYTES_MAX + 1), "larger than 1 MiB"),
    ]:
        (tmp_path / name).write_bytes(data)
        with pytest.raises(ClusterFileError, match=words):
            read_cluster_file(tmp_path / name)
    with pytest.raises(ClusterFileError, match="cannot read the cluster file"):
        read_cluster_file(tmp_path / "missing.toml")

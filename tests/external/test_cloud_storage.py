"""The real clients of Google Cloud Storage and Azure Blob Storage, with servers on loopback."""

from __future__ import annotations

import base64
import itertools
import os
import shutil
import socket
import subprocess
import sys
import time
import uuid
from contextlib import closing, contextmanager

import fsspec
import pytest
from support.processes import run_driver, wait_until
from support.s3_server import BUCKET, Proxy
from support.storage_contract import KEY, VALUE, BucketContract

from ftray.cluster_utils import free_ports
from ftray.features.checkpoints import url_storage
from ftray.features.checkpoints.directory import Directory
from ftray.features.checkpoints.progress_files import ProgressFiles

AZURITE = shutil.which("azurite-blob")
AZURE_KEY = base64.b64encode(b"a key for tests").decode()

PROGRAM = """
import os, zlib, ftray

@ftray.remote(checkpoint=True)
def draw(size):
    ftray.save_progress(size)
    return os.urandom(size)

ftray.init(num_cpus=1)
print([zlib.crc32(ftray.get(draw.remote(size))) for size in (8, 300_000)])
"""


@contextmanager
def running(command, port, folder, variables):
    def listens():
        assert server.poll() is None, (folder / "log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with (folder / "log").open("w") as log:
        server = subprocess.Popen(command, cwd=folder, env=os.environ | variables, stdout=log, stderr=log)
    try:
        wait_until(listens, 50, "the storage server")
        yield
    finally:
        server.kill()
        server.wait()


def azure_connection(port):
    return f"AccountName=test;AccountKey={AZURE_KEY};BlobEndpoint=http://127.0.0.1:{port}/test"


@pytest.fixture(scope="module")
def gcs_port(tmp_path_factory):
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "gcp_storage_emulator", "start", "--host=127.0.0.1", f"--port={port}"]
    with running([*command, "--in-memory", f"--default-bucket={BUCKET}"], port, tmp_path_factory.mktemp("gcs"), {}):
        yield port


@pytest.fixture(scope="module")
def azure_port(tmp_path_factory):
    from azure.storage.blob import BlobServiceClient

    (port,) = free_ports(1)
    command = [AZURITE, "--blobHost", "127.0.0.1", "--blobPort", str(port), "--inMemoryPersistence"]
    command += ["--disableTelemetry", "--skipApiVersionCheck"]
    with running(command, port, tmp_path_factory.mktemp("azure"), {"AZURITE_ACCOUNTS": f"test:{AZURE_KEY}"}):
        with BlobServiceClient.from_connection_string(azure_connection(port)) as client:
            client.create_container(BUCKET)
        yield port


def use_only(monkeypatch, folder, protocol, variables):
    """Makes clients use only these settings, here and in new processes, so that they ask no other server."""
    for name in [name for name in os.environ if name.startswith(("AZURE_", "FSSPEC_", "GCSFS_", "GOOGLE_"))]:
        monkeypatch.delenv(name)
    for name, value in {**variables, "FSSPEC_CONFIG_DIR": str(folder), "no_proxy": "*"}.items():
        monkeypatch.setenv(name, value)
    settings = {}
    fsspec.config.set_conf_env(settings)
    monkeypatch.setattr(fsspec.config, "conf", settings)
    fsspec.get_filesystem_class(protocol).clear_instance_cache()


class CloudContract(BucketContract):
    @pytest.fixture
    def forbid(self, proxy):
        return lambda: setattr(proxy, "fault", (403, "AuthorizationFailure"))

    def test_a_program_resumes(self, location):
        with run_driver(PROGRAM, 50, {"FTRAY_CHECKPOINT_DIR": location}) as first:
            assert first.err == ""
            drawn = first.out
        with run_driver(PROGRAM, 50, {"FTRAY_CHECKPOINT_DIR": location}) as second:
            assert (second.out, second.err.strip()) == (drawn, "ftray reused 2 of 2 checkpointed results")


class TestGcs(CloudContract):
    @pytest.fixture
    def proxy(self, gcs_port):
        with closing(Proxy(gcs_port)) as proxy:
            yield proxy

    @pytest.fixture
    def location(self, proxy, monkeypatch, tmp_path):
        variables = {
            "STORAGE_EMULATOR_HOST": proxy.endpoint,
            "FSSPEC_GS_TOKEN": "anon",
            "NO_GCE_CHECK": "true",
            "GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT": "false",
        }
        use_only(monkeypatch, tmp_path, "gs", variables)
        return f"gs://{BUCKET}/team/{uuid.uuid4().hex}"

    def test_no_object_is_written_twice_in_a_second(self, storage, monkeypatch):
        times_s = {}
        write = url_storage._write

        def timed_write(fs, path, chunks):
            times_s.setdefault(path, []).append(time.monotonic())
            write(fs, path, chunks)

        monkeypatch.setattr(url_storage, "_write", timed_write)
        files = ProgressFiles(Directory(storage))
        for step in range(200):
            files.write(("f", KEY), "", [b"%d" % step])
            storage.write(VALUE, (b"an equal result",))
        files.close()
        assert min(b - a for each in times_s.values() for a, b in itertools.pairwise(each)) >= 1.0


@pytest.mark.skipif(not AZURITE, reason="needs Azurite: azurite-blob on PATH")
@pytest.mark.needs("azure")
class TestAzure(CloudContract):
    @pytest.fixture
    def proxy(self, azure_port):
        with closing(Proxy(azure_port)) as proxy:
            yield proxy

    @pytest.fixture
    def location(self, proxy, monkeypatch, tmp_path):
        use_only(monkeypatch, tmp_path, "az", {"AZURE_STORAGE_CONNECTION_STRING": azure_connection(proxy.port)})
        return f"az://{BUCKET}/team/{uuid.uuid4().hex}"

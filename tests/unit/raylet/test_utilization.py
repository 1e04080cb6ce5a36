"""Reading the machine's load."""

from __future__ import annotations

from ftray.raylet.admin.utilization import Counters
from ftray.raylet.session.gpu_load import open_reader


def test_each_byte_of_a_disk_or_network_counts_once():
    disks = "".join(
        f" 8 0 {name} 1 0 10 0 1 0 20 0 0 0 0\n" for name in ["sda", "sda1", "nvme0n1", "nvme0n1p1", "dm-0", "loop0"]
    )
    links = "".join(
        f"  {name}:100 1 0 0 0 0 0 0 7 1 0 0 0 0 0 0\n" for name in ["lo", "eth0", "eth0.5", "ib0", "veth1", "bond0"]
    )
    header = "Inter-| Receive | Transmit\n face |bytes packets|bytes packets\n"
    assert Counters.parse("cpu 1 2 3 40 50 0 0 0\n", disks, header + links) == (6, 96, 10_240, 20_480, 200, 14)
    assert not any(Counters.parse("", "", ""))


def test_the_load_of_amd_s_gpus_is_read_from_those_that_tell_it(tmp_path):
    assert open_reader(True, str(tmp_path)) is None
    for card, text in (("card0", "35\n"), ("card1", ""), ("card2", "100\n")):
        (folder := tmp_path / "sys/class/drm" / card / "device").mkdir(parents=True)
        (folder / "gpu_busy_percent").write_text(text)
    assert open_reader(True, str(tmp_path))() == [35, 100]

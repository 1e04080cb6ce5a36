"""Limits of control groups, on trees of both versions as machines, services and containers have them."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping

import pytest

from ftray.raylet.memory.logic.control_groups import Group, Read, cpus_allowed, groups_of, memory_of
from ftray.raylet.memory.logic.victims import Usage

MIB = 1 << 20
UNLIMITED = "9223372036854771712\n"
MACHINE = "22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n"
UNIFIED = MACHINE + "31 22 0:27 / /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup2 rw,nsdelegate\n"
SEPARATE = MACHINE + textwrap.dedent(
    """\
    32 22 0:28 / /sys/fs/cgroup ro,nosuid shared:9 - tmpfs tmpfs ro,size=4096k
    33 32 0:29 / /sys/fs/cgroup/unified rw shared:10 - cgroup2 cgroup2 rw
    34 32 0:30 / /sys/fs/cgroup/systemd rw shared:11 - cgroup cgroup rw,xattr,name=systemd
    35 32 0:31 / /sys/fs/cgroup/cpu,cpuacct rw shared:12 - cgroup cgroup rw,cpu,cpuacct
    36 32 0:32 / /sys/fs/cgroup/memory rw shared:13 - cgroup cgroup rw,memory
    """
)


def tree(own: str, mounts: str, files: Mapping[str, str]) -> Read:
    """A reader of a machine with these files, and `/proc/self` as given."""
    known = {"/proc/self/cgroup": own, "/proc/self/mountinfo": mounts, **files}
    return known.get


def limits(read: Read) -> dict[str, int]:
    """The memory limits that were found, by directory."""
    found = (memory_of(read, group) for group in groups_of(read, "memory"))
    return {usage.where.removeprefix("the control group "): usage.limit_bytes for usage in found if usage is not None}


def cpus(read: Read, usable: int = 16) -> int:
    return cpus_allowed(read, groups_of(read, "cpu"), usable)


# --- which groups -----------------------------------------------------------------------------------------------------


def test_all_groups_above_count() -> None:
    """A limit on a slice holds for the service in it, which has none."""
    base = "/sys/fs/cgroup"
    read = tree(
        "0::/batch.slice/job.service/step\n", UNIFIED,
        {
            f"{base}/memory.stat": "anon 9\n",  # the highest group of a machine has no limits at all
            f"{base}/batch.slice/memory.max": f"{800 * MIB}\n",
            f"{base}/batch.slice/memory.current": "10\n",
            f"{base}/batch.slice/cpu.max": "250000 100000\n",
            f"{base}/batch.slice/job.service/memory.max": "max\n",
            f"{base}/batch.slice/job.service/memory.high": "max\n",
            f"{base}/batch.slice/job.service/memory.current": "9\n",
            f"{base}/batch.slice/job.service/cpu.max": "max 100000\n",
            f"{base}/batch.slice/job.service/step/memory.max": f"{900 * MIB}\n",
            f"{base}/batch.slice/job.service/step/memory.current": "8\n",
            f"{base}/batch.slice/job.service/step/cpu.max": "400000 100000\n",
        },
    )  # fmt: skip
    assert limits(read) == {f"{base}/batch.slice": 800 * MIB, f"{base}/batch.slice/job.service/step": 900 * MIB}
    assert cpus(read) == 2


def test_each_controller_is_found_in_its_own_hierarchy() -> None:
    read = tree(
        "9:name=systemd:/user.slice\n4:memory:/user.slice/job\n3:cpuset:/\n1:cpu,cpuacct:/shares\n0::/user.slice\n",
        SEPARATE,
        {
            "/sys/fs/cgroup/memory/memory.limit_in_bytes": UNLIMITED,
            "/sys/fs/cgroup/memory/memory.usage_in_bytes": "99\n",
            "/sys/fs/cgroup/memory/user.slice/memory.limit_in_bytes": "5000\n",
            "/sys/fs/cgroup/memory/user.slice/memory.usage_in_bytes": "70\n",
            "/sys/fs/cgroup/memory/user.slice/job/memory.limit_in_bytes": UNLIMITED,
            "/sys/fs/cgroup/memory/user.slice/job/memory.usage_in_bytes": "60\n",
            "/sys/fs/cgroup/unified/user.slice/memory.max": "1\n",  # not there in truth: the other version has memory
            "/sys/fs/cgroup/cpu,cpuacct/shares/cpu.cfs_quota_us": "300000\n",
            "/sys/fs/cgroup/cpu,cpuacct/shares/cpu.cfs_period_us": "100000\n",
            "/sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us": "-1\n",
            "/sys/fs/cgroup/cpu,cpuacct/cpu.cfs_period_us": "100000\n",
        },
    )
    assert limits(read) == {"/sys/fs/cgroup/memory/user.slice": 5000}
    assert cpus(read) == 3


def test_a_hybrid_machine_may_have_memory_in_the_common_hierarchy() -> None:
    """No line of version 1 names the controller: then it is where the others are not."""
    own = "1:cpu,cpuacct:/\n0::/a\n"
    place = "/sys/fs/cgroup/unified/a"
    read = tree(own, SEPARATE, {f"{place}/memory.max": "4096\n", f"{place}/memory.current": "1\n"})
    assert limits(read) == {place: 4096}


@pytest.mark.parametrize(
    ("own", "mount"),
    [
        # The namespace of groups is the container's own.
        ("0::/\n", "/ /sys/fs/cgroup ro - cgroup2 cgroup rw"),
        # It is the host's: the path is that of the host, and only its end is mounted.
        ("0::/system.slice/docker-ab.scope\n", "/system.slice/docker-ab.scope /sys/fs/cgroup ro - cgroup2 cgroup rw"),
        # The path is the host's, and the mount does not show which part of it is mounted.
        ("0::/system.slice/docker-ab.scope\n", "/ /sys/fs/cgroup ro - cgroup2 cgroup rw"),
        ("0::/kubepods/pod1/ab\n", "/docker/other /sys/fs/cgroup ro - cgroup2 cgroup rw"),
        # The process was put into a group outside of its namespace.
        ("0::/../../elsewhere\n", "/ /sys/fs/cgroup ro - cgroup2 cgroup rw"),
        # The host's own mount, seen from a namespace, has a root above it.
        ("0::/\n", "/../.. /host/cgroup ro - cgroup2 cgroup rw\n41 22 0:27 / /sys/fs/cgroup ro - cgroup2 cgroup rw"),
    ],
)
def test_in_a_container(own: str, mount: str) -> None:
    files = {"memory.max": f"{512 * MIB}\n", "memory.current": "5\n", "cpu.max": "150000 100000\n"}
    read = tree(own, f"40 22 0:27 {mount}\n", {f"/sys/fs/cgroup/{name}": text for name, text in files.items()})
    assert limits(read) == {"/sys/fs/cgroup": 512 * MIB}
    assert cpus(read) == 1


def test_in_a_container_of_version_1() -> None:
    """The pod around the container has the limit, and can't be seen from inside but for one line."""
    own = "5:memory:/kubepods/pod1/ab\n2:cpuacct,cpu:/kubepods/pod1/ab\n"
    mounts = (
        "50 49 0:30 /kubepods/pod1/ab /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n"
        "51 49 0:31 /kubepods/pod1/ab /sys/fs/cgroup/cpu,cpuacct ro - cgroup cgroup rw,cpuacct,cpu\n"
    )
    read = tree(
        own, mounts,
        {
            "/sys/fs/cgroup/memory/memory.limit_in_bytes": UNLIMITED,
            "/sys/fs/cgroup/memory/memory.usage_in_bytes": "7\n",
            "/sys/fs/cgroup/memory/memory.stat": f"cache 1\nhierarchical_memory_limit {64 * MIB}\n",
            "/sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us": "50000\n",
            "/sys/fs/cgroup/cpu,cpuacct/cpu.cfs_period_us": "100000\n",
        },
    )  # fmt: skip
    assert limits(read) == {"/sys/fs/cgroup/memory": 64 * MIB}
    assert cpus(read) == 1


def test_names_with_blanks_and_colons() -> None:
    mounts = "31 22 0:27 /my\\040groups /mnt/all\\040groups rw - cgroup2 none rw\n"
    read = tree("0::/my groups/a:b\n", mounts, {})
    assert groups_of(read, "memory") == (Group("/mnt/all groups", 2), Group("/mnt/all groups/a:b", 2))


@pytest.mark.parametrize(("own", "mounts"), [("", ""), ("0::/a\n", ""), ("0::/a\n", MACHINE), ("", UNIFIED)])
def test_without_control_groups_there_is_no_limit(own: str, mounts: str) -> None:
    read = tree(own, mounts, {})
    assert limits(read) == {}
    assert cpus(read, usable=3) == 3


# --- memory -----------------------------------------------------------------------------------------------------------


def test_files_that_were_read_again_are_no_use_of_memory() -> None:
    """They are in the active list then, and can be dropped all the same; shared memory can't."""
    stat = "anon 100\nfile 790\nshmem 90\nactive_file 500\ninactive_file 200\nslab_reclaimable 60\nslab 63\n"
    files = {"/g/memory.max": "1000\n", "/g/memory.current": "960\n", "/g/memory.stat": stat}
    assert memory_of(files.get, Group("/g", 2)) == Usage(200, 1000, "the control group /g")
    stat = "active_file 1\ninactive_file 1\ntotal_cache 790\ntotal_active_file 500\ntotal_inactive_file 200\n"
    files = {"/g/memory.limit_in_bytes": "1000\n", "/g/memory.usage_in_bytes": "960\n", "/g/memory.stat": stat}
    assert memory_of(files.get, Group("/g", 1)) == Usage(260, 1000, "the control group /g")


@pytest.mark.parametrize(
    ("most", "high", "limit"), [("1000", "700", 700), ("max", "700", 700), ("1000", "max", 1000), ("max", "max", None)]
)
def test_being_slowed_down_is_a_limit_too(most: str, high: str, limit: int | None) -> None:
    files = {"/g/memory.max": f"{most}\n", "/g/memory.high": f"{high}\n", "/g/memory.current": "600\n"}
    usage = memory_of(files.get, Group("/g", 2))
    assert (usage and usage.limit_bytes) == limit


def test_a_group_that_is_gone_has_no_limit() -> None:
    assert memory_of({"/g/memory.max": "1000\n"}.get, Group("/g", 2)) is None


# --- CPUs -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("quota", "usable", "allowed"),
    [
        ("max 100000", 8, 8),
        ("200000 100000", 8, 2),
        ("200000 100000", 1, 1),
        ("370000 100000", 8, 3),
        ("10000 100000", 8, 1),  # a tenth of a CPU runs one task after another
        ("50000 10000", 8, 5),
    ],
)
def test_whole_cpus_and_at_least_one(quota: str, usable: int, allowed: int) -> None:
    assert cpus_allowed({"/g/cpu.max": f"{quota}\n"}.get, [Group("/g", 2)], usable) == allowed

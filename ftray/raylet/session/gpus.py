"""Detects the GPUs that this process may use.

Role: shell, at node start. Reads the kernel drivers' files, and the environment variables that may restrict the node to
some devices. `scheduling/devices.py` assigns them. In a container, `/proc/driver` and `/sys` describe the host, so
only devices in `/dev` count. It asks NVIDIA's library where these files say too little: under WSL 2, and for the names
of the MIG devices into which a GPU is split.

Rejected: `nvidia-smi` (it takes a second, and is missing in most containers).
"""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from ftray.raylet.scheduling.devices import listed, visible

GPUS_MAX = 4_096
"""More on one node is a mistake."""
NVIDIA_DEVICE = re.compile(r"nvidia\d+")
WSL_NVML = "usr/lib/wsl/lib/libnvidia-ml.so.1"
MIG_INSTANCES = "proc/driver/nvidia/capabilities/gpu*/mig/gi*"
UUID_BYTES = 96
CONTAINER_FILES = (".dockerenv", "run/.containerenv", ".singularity.d")
KFD_NODES = "sys/class/kfd/kfd/topology/nodes"
NVIDIA_ALIASES = {r"\bA100\b.*\b40GB": "A100-40G", r"\bA100\b.*\b80GB": "A100-80G", r"\bRTX PRO 6000\b": "RTX-PRO-6000"}
"""By a pattern of the driver's name for the device."""
AMD_INSTINCT_MODELS = {
    0x738C: "MI100", 0x7408: "MI250X", 0x740C: "MI250X-MI250", 0x740F: "MI210", 0x74A0: "MI300A", 0x74A1: "MI300X-OAM",
    0x74A2: "MI308X", 0x74A5: "MI325X-OAM", 0x74A9: "MI300X-HF", 0x75A0: "MI350X-OAM", 0x75A3: "MI355X-OAM",
}  # fmt: skip
"""By PCI device id."""


class Gpus(msgspec.Struct, frozen=True):
    """A node's devices, as named in the libraries' environment variables."""

    ids: tuple[str, ...] = ()
    amd: bool = False
    variable: str = ""
    """The environment variable that listed them at node start, if any."""
    model: str = ""
    """The `accelerator_type` name, such as 'A100'. Empty if the driver reports none."""
    alias: str = ""
    """A second name that `ftray.util.accelerators` has for this device, such as 'A100-80G'."""

    def shown(self, numbers: Iterable[int]) -> tuple[dict[str, str], tuple[int | str, ...]]:
        """The variables for a worker with these devices, and the ids that its code sees: numbers, or the node's own
        strings."""
        ids = [self.ids[number] for number in numbers]
        is_named = self.variable or not all(map(str.isdigit, ids))
        return visible(ids, self.amd), tuple(ids) if is_named else tuple(map(int, ids))


NO_GPUS = Gpus()


def find_gpus(environ: Mapping[str, str], num_gpus: float | None = None, root: str = "/") -> Gpus:
    """The node's GPUs: `num_gpus` of them, or else all visible ones.

    `root` contains `/proc`, `/dev` and `/sys`. Raises ValueError if a variable lists too few.
    """
    if num_gpus is not None and num_gpus > GPUS_MAX:
        raise ValueError(f"num_gpus={num_gpus:g}: a node has {GPUS_MAX:,} GPUs at most")
    gpus = _found(environ, num_gpus, Path(root))
    if not gpus.ids:
        return gpus
    if gpus.amd:
        return msgspec.structs.replace(gpus, model=_amd_model(Path(root)))
    name = _nvidia_name(Path(root))
    alias = next((each for pattern, each in NVIDIA_ALIASES.items() if re.search(pattern, name, re.IGNORECASE)), "")
    return msgspec.structs.replace(gpus, model=model_of(name), alias=alias)


def _found(environ: Mapping[str, str], num_gpus: float | None, root: Path) -> Gpus:
    contained = _is_container(environ, root)
    found = _nvidia(root, contained)
    of_amd = 0 if contained and not (root / "dev/kfd").exists() else _amd(root)
    amd = not found and bool(of_amd or "HIP_VISIBLE_DEVICES" in environ or "ROCR_VISIBLE_DEVICES" in environ)
    if amd:
        found = of_amd
    uuids = _nvidia_uuids(root) if found and any(root.glob(MIG_INSTANCES)) else ()
    wanted = (len(uuids) or found) if num_gpus is None else math.ceil(num_gpus)
    for name in ("HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES") if amd else ("CUDA_VISIBLE_DEVICES",):
        if name in environ:
            ids = listed(environ[name])
            break
    else:
        if uuids:
            if wanted > len(uuids):
                raise ValueError(f"num_gpus={num_gpus:g}, but this node has only {len(uuids)} GPUs and MIG devices")
            return Gpus(uuids[:wanted])
        if not amd or "ROCR_VISIBLE_DEVICES" not in environ:
            return Gpus(_counted(wanted), amd)
        # This variable applies below the others: the remaining devices are numbered from 0.
        name = "ROCR_VISIBLE_DEVICES"
        ids = list(_counted(len(listed(environ[name]))))
    if num_gpus is not None and wanted > len(ids):
        raise ValueError(f"num_gpus={num_gpus:g}, but {name}={environ[name]!r} leaves this node only {len(ids)}")
    return Gpus(tuple(ids[:wanted]), amd, name)


def _counted(count: int) -> tuple[str, ...]:
    return tuple(map(str, range(count)))


def _is_container(environ: Mapping[str, str], root: Path) -> bool:
    """containerd and CRI-O leave no file, but Kubernetes sets a variable."""
    return "KUBERNETES_SERVICE_HOST" in environ or any((root / name).exists() for name in CONTAINER_FILES)


def _nvidia(root: Path, contained: bool) -> int:
    """Device files show what a container may use. Just after boot, only the driver's list exists."""
    devices = _names(root / "dev")
    if count := sum(bool(NVIDIA_DEVICE.fullmatch(name)) for name in devices):
        return count
    if "dxg" in devices:
        return _nvidia_in_wsl(root)
    return 0 if contained else len(_names(root / "proc/driver/nvidia/gpus"))


def _nvidia_in_wsl(root: Path) -> int:
    """Windows provides the library only with NVIDIA's driver, so one that cannot be asked stands for one device."""
    try:
        nvml, handles = open_nvml(root)
        nvml.nvmlShutdown()
    except OSError, AttributeError:
        return int((root / WSL_NVML).exists())
    return len(handles)


def _nvidia_uuids(root: Path) -> tuple[str, ...]:
    """The UUIDs of the MIG devices, and of the GPUs that have none. CUDA has no number for a MIG device."""
    import ctypes

    uuids = []
    with contextlib.suppress(OSError, AttributeError):
        nvml, gpus = open_nvml(root)
        for gpu in gpus:
            slots = ctypes.c_uint(0)
            nvml.nvmlDeviceGetMaxMigDeviceCount(gpu, ctypes.byref(slots))
            for device in _handles(partial(nvml.nvmlDeviceGetMigDeviceHandleByIndex, gpu), slots.value) or [gpu]:
                uuid = ctypes.create_string_buffer(UUID_BYTES)
                if not nvml.nvmlDeviceGetUUID(device, uuid, UUID_BYTES):
                    uuids.append(uuid.value.decode())
        nvml.nvmlShutdown()
    return tuple(uuids)


def open_nvml(root: Path) -> tuple[Any, list[Any]]:
    """NVIDIA's management library, and the handles of the usable GPUs. Raises OSError or AttributeError."""
    import ctypes  # Each import delays `init`.

    provided = root / WSL_NVML
    nvml = ctypes.CDLL(str(provided) if provided.exists() else provided.name)
    count = ctypes.c_uint(0)
    if not nvml.nvmlInit_v2():
        nvml.nvmlDeviceGetCount_v2(ctypes.byref(count))
    return nvml, _handles(nvml.nvmlDeviceGetHandleByIndex_v2, count.value)


def _handles(get_by_index: Callable[[int, Any], int], count: int) -> list[Any]:
    """Leaves out empty slots, and the devices that this process may not use."""
    import ctypes

    handles = [ctypes.c_void_p() for _ in range(count)]
    return [handle for index, handle in enumerate(handles) if not get_by_index(index, ctypes.byref(handle))]


def _nvidia_name(root: Path) -> str:
    """The driver's name for the first device; a machine's devices are assumed equal."""
    for text in _descriptions(root / "proc/driver/nvidia/gpus", "information"):
        found = re.search(r"^Model:\s*(.+?)\s*$", text, re.MULTILINE)
        if found is not None:
            return found[1]
    return ""


def model_of(name: str) -> str:
    """A device's `accelerator_type`: 'A100' for 'NVIDIA A100-SXM4-40GB'."""
    words = [word for word in name.split() if word not in ("NVIDIA", "Tesla")]
    if words and re.fullmatch(r"[A-Z]+\d+[A-Z]*(-.*)?", words[0]):
        return words[0].partition("-")[0]
    return "-".join(words)


def _amd(root: Path) -> int:
    """Counts the GPU nodes in the driver's topology; the others are CPUs."""
    texts = _descriptions(root / KFD_NODES, "properties")
    return sum(bool(re.search(r"^simd_count [1-9]", text, re.MULTILINE)) for text in texts)


def _amd_model(root: Path) -> str:
    for text in _descriptions(root / KFD_NODES, "properties"):
        found = re.search(r"^device_id (\d{1,10})$", text, re.MULTILINE)
        if found is not None and (model := AMD_INSTINCT_MODELS.get(int(found[1]))):
            return f"AMD-Instinct-{model}"
    return ""


def _descriptions(folder: Path, file: str) -> Iterator[str]:
    for name in sorted(_names(folder)):
        try:
            yield (folder / name / file).read_text(encoding="utf-8", errors="replace")
        except OSError:
            continue  # of a device that this container may not use


def _names(folder: Path) -> list[str]:
    """Empty if the folder cannot be read."""
    return [entry.name for entry in folder.glob("*")]

"""The libraries that are vetted for an import before a fork.

Role: pure data. A vetted library reads no configuration file when it is imported, and computes the same in forked
workers. `tests/external/libraries/test_preloading.py` checks both. `loading.py` checks that each import is safe to
fork, since versions and builds differ.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from ftray.base.origins import INSTALLATION_FOLDERS

_THREADS = ("OMP_", "GOMP_", "KMP_", "OPENBLAS_", "GOTO_", "MKL_", "BLIS_", "VECLIB_", "NUMEXPR_")
_DEVICES = ("CUDA_", "NCCL_", "HIP_", "ROCR_", "HSA_")


class Library(NamedTuple):
    prefixes: tuple[str, ...] = ()
    """The prefixes of the variables that its native code reads, which cannot be recorded. They only tell whether a
    variable that user code sets matters. A server has all the variables of its workers."""
    builds_on: tuple[str, ...] = ()
    """The other large libraries that this one uses."""
    is_companion: bool = False
    """Whether the library is quick to import, and so is preloaded only for workers that import a larger library too."""


PRELOADED = {
    "numpy": Library((*_THREADS, "NPY_", "NUMPY_")),
    "pandas": Library((*_THREADS, "PANDAS_"), ("numpy", "pyarrow")),
    "pyarrow": Library((*_THREADS, "ARROW_", "PYARROW_", "JE_ARROW_", "MIMALLOC_"), ("numpy",)),
    "scipy": Library((*_THREADS, "SCIPY_"), ("numpy",)),
    "sklearn": Library((*_THREADS, "SKLEARN_", "JOBLIB_", "LOKY_"), ("numpy", "scipy")),
    "torch": Library((*_THREADS, *_DEVICES, "TORCH", "PYTORCH_", "ATEN_", "C10_", "DNNL_", "ONEDNN_"), ("numpy",)),
    "jax": Library((*_DEVICES, "JAX_", "XLA_", "TF_", "TPU_"), ("numpy",)),
    "xgboost": Library((*_THREADS, *_DEVICES, "XGBOOST_", "DMLC_"), ("numpy",)),
    "grpc": Library(("GRPC_",)),
    "google": Library(("PROTOCOL_BUFFERS_",), is_companion=True),
    "tqdm": Library(("TQDM_",), is_companion=True),
    **dict.fromkeys(("filelock", "pydantic", "requests", "rich", "wcwidth", "yaml"), Library(is_companion=True)),
}
DEPENDENCIES = frozenset((
    "annotated_types", "bottleneck", "certifi", "charset_normalizer", "cloudpickle", "colorama", "cuda", "dateutil",
    "grpc_health", "grpc_reflection", "idna", "jaxlib", "joblib", "lz4", "markdown_it", "mdurl", "ml_dtypes", "mpmath",
    "narwhals", "numexpr", "nvidia", "opt_einsum", "packaging", "psutil", "pydantic_core", "pygments", "pytz", "six",
    "sympy", "threadpoolctl", "torchgen", "typing_extensions", "typing_inspection", "tzdata", "urllib3",
))  # fmt: skip
"""The vetted packages that a server has only because a library imports them."""
REGISTRIES = frozenset(("google", "jax", "jaxlib", "pyarrow", "torch"))
"""Other packages register types with these, which refuse a second registration of the same name."""
UNSAFE = {
    "polars": "it starts threads when it is imported",
    "tensorflow": "it does not support forking after its import",
    "cupy": "it may open a device when it is imported",
    "cudf": "it opens a device when it is imported",
    "mpi4py": "it joins MPI when it is imported",
    "ray": "it may be an alias of ftray in the worker",
}
"""The libraries that are never imported before a fork, even if a program names them. Nor is anything that imports
them."""

IGNORED_VARIABLES = frozenset(("PYTHONPATH", "KMP_DUPLICATE_LIB_OK", "KMP_INIT_AT_FORK"))
"""A running worker may change these, since no import depends on them. The alias sets the first, and scikit-learn the
others."""


def package_of(module: str) -> str:
    return module.partition(".")[0]


def library_of(module: str) -> Library | None:
    """The vetted library of a module; None if the module is preloaded only when a program names it."""
    package = package_of(module)
    if package == "google" and not module.startswith("google.protobuf"):  # Many distributions share that name.
        return None
    return PRELOADED.get(package)


def is_installed(folder: str) -> bool:
    """Whether an entry of the import path is one into which packages are installed."""
    return folder.rstrip("/").rpartition("/")[2] in INSTALLATION_FOLDERS


def is_vetted(package: str) -> bool:
    # mypyc puts the native code of a package into a top-level module with a generated name.
    return package in PRELOADED or package in DEPENDENCIES or package.endswith("__mypyc")


def large_packages(modules: Iterable[str]) -> set[str]:
    """The packages of these modules and those that they build on, without the companions."""
    found: set[str] = set()
    for module in modules:
        library = library_of(module) or Library()
        if not library.is_companion:
            found.update((package_of(module), *library.builds_on))
    return found

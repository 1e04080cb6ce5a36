"""The writers of Dask and xarray that need native libraries, with and without a client."""

from __future__ import annotations

import numpy as np
import pytest

pytest.importorskip("dask")
import dask.array as da
import dask.dataframe as dd
import pandas as pd

import ftray
from ftray.util import dask as on_ftray

xr = pytest.importorskip("xarray")
VALUES = np.arange(1.0, 2001).reshape(40, 50)


@pytest.fixture(autouse=True, scope="module", params=["enable_dask_on_ftray", "Client"])
def scheduler(request):
    with ftray.init(num_cpus=2), getattr(on_ftray, request.param)():
        yield


def rows():
    return da.from_array(VALUES - 1, chunks=(4, 50)) + 1


@pytest.mark.parametrize(("engine", "package"), [("netcdf4", "netCDF4"), ("h5netcdf", "h5netcdf")])
def test_netcdf_is_written_read_and_written_again(tmp_path, engine, package):
    pytest.importorskip(package)
    xr.Dataset({"v": (("t", "x"), rows())}).to_netcdf(tmp_path / "first.nc", engine=engine)
    with xr.open_dataset(tmp_path / "first.nc", engine=engine, chunks={"t": 8}) as first:
        (first * 2).to_netcdf(tmp_path / "second.nc", engine=engine, compute=False).compute()
    assert np.array_equal(xr.load_dataset(tmp_path / "second.nc", engine=engine).v, VALUES * 2)


def test_hdf5(tmp_path):
    h5py = pytest.importorskip("h5py")
    da.to_hdf5(tmp_path / "out.h5", {"/a": rows(), "/b": -rows()})
    with h5py.File(tmp_path / "out.h5") as file:
        assert np.array_equal(file["a"], VALUES)
        assert da.from_array(file["b"], chunks=10).sum().compute() == -VALUES.sum()


@pytest.mark.filterwarnings("ignore::PendingDeprecationWarning")  # rioxarray's use of affine
@pytest.mark.parametrize("lock", [None, True])
def test_geotiff(tmp_path, lock):
    rioxarray = pytest.importorskip("rioxarray")
    image = xr.DataArray(rows(), coords={"y": np.arange(40.0), "x": np.arange(50.0)}).rio.write_crs(4326)
    image.rio.to_raster(tmp_path / "out.tif", lock=lock)
    with rioxarray.open_rasterio(tmp_path / "out.tif", chunks=16) as written:
        assert np.array_equal(written[0], VALUES)


def test_sql(tmp_path):
    pytest.importorskip("sqlalchemy")
    uri = f"sqlite:///{tmp_path}/out.db"
    dd.from_pandas(pd.DataFrame({"a": range(100)}), npartitions=5).to_sql("numbers", uri)
    assert pd.read_sql_table("numbers", uri).a.tolist() == list(range(100))

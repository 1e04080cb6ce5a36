"""The suite `graphs`: Dask programs of many small steps, and xarray, beside Dask's cluster and Frisky."""

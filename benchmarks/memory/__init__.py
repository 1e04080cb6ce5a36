"""The suite `memory`: work that is larger than the object store, beside Ray and Dask."""

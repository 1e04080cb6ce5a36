"""The suite `spot`: programs whose workers are killed in groups, beside Ray and Dask."""

"""The suite `micro`: single operations, as `ftray microbenchmark` measures them."""

"""The suite `micro`: single operations, beside Ray and the standard library."""

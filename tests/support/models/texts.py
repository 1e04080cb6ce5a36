"""The alphabet for strategies that draw arbitrary text."""

from __future__ import annotations

from hypothesis import strategies as st

ENCODABLE = st.characters(exclude_categories=["Cs"])
"""All characters but surrogates, as by default. Hypothesis finds its default by encoding every character, which takes
two seconds in a fresh clone."""

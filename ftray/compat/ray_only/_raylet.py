"""Ray's extension module, from which libraries import the classes of references."""

from __future__ import annotations

from ftray import DynamicObjectRefGenerator, ObjectRef, ObjectRefGenerator

__all__ = ["DynamicObjectRefGenerator", "ObjectRef", "ObjectRefGenerator"]

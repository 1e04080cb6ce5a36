"""Owner recovery: a successor with the same id takes over the objects of an owner that exits or crashes."""

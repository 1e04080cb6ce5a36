"""The logic of lineage: which tasks an owner keeps, how it reconstructs lost objects, and which results it protects."""

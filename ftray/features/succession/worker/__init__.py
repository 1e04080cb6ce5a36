"""A driver's or worker's part in owner recovery, as an owner, a successor or a borrower."""

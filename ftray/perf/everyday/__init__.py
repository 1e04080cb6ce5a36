"""The suite `everyday`: programs with pools and queues, beside `multiprocessing` and joblib."""

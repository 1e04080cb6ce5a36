"""The owner's logic for tasks and actor calls: their states, order, dispatch, retries and speculation."""

"""The suite `pages`: the dashboard's pages on a large cluster."""

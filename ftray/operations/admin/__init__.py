"""Clients that inspect and manage a whole cluster from outside: for the CLI, `ftray.util.state` and the dashboard."""

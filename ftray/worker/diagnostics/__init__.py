"""Answers the inspection commands, and provides tracing and the remote debugger."""

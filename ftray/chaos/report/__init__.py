"""Renders a run as one self-contained HTML page.

Role: pure. `page.render` returns the text; `files.py`, a shell, writes it.
"""

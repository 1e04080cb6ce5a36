"""Renders a run as one self-contained HTML page.

Role: pure. `page.render` returns the text; the caller writes the file.
"""

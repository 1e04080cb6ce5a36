"""The parent of the modules with which inference engines declare a communicator for compiled graphs.

Those modules are loaded from the installed Ray. ftray has no channels, so it never creates such a communicator.
"""

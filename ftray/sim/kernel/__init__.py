"""A simulated operating system: machines, processes, threads, signals, descriptors, sockets and files in virtual time.

Production code reaches it through `ftray.base.system`. Each simulated thread is a greenlet, so this package needs the
`sim` extra. `syscalls.install` binds a kernel to the interpreter for good, so every run of a cluster happens in a
forked process. Code that needs no redirected library can use `syscalls.boot` instead, which can be undone.
"""

"""`python -m ftray.demo`. The demonstration itself is in `chaos/demo/`."""

from __future__ import annotations

if __name__ == "__main__":
    from ftray.chaos.demo.command import main

    main()

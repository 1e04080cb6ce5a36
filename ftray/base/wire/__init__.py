"""The wire protocol: frames, the handshake and message types (pure), and the reactor that sends them (shell)."""

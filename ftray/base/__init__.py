"""What all processes share: identifiers, settings, messages and links, serialization, and the system seam."""

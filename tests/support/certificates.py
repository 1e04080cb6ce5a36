"""Folders of certificates for tests, valid or with a chosen fault."""

from __future__ import annotations

import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from ftray.operations.admin import certificates


def made(folder: Path) -> str:
    """A folder with a new CA."""
    certificates.create(str(folder))
    return str(folder)


def redated(source: str, folder: Path, start_s: float, end_s: float) -> str:
    """A copy whose certificate is valid between these offsets from now."""
    shutil.copytree(source, folder, dirs_exist_ok=True)
    signer = serialization.load_pem_private_key(Path(certificates.ca_key_path(source)).read_bytes(), None)
    former = x509.load_pem_x509_certificate((folder / "tls.crt").read_bytes())
    start, end = (datetime.now(UTC) + timedelta(seconds=each) for each in (start_s, end_s))
    kept = list(former.extensions)
    builder = x509.CertificateBuilder(former.issuer, former.subject, former.public_key(), 7, start, end, kept)
    (folder / "tls.crt").write_bytes(builder.sign(signer, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    return str(folder)

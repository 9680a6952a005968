"""Generates `conformance/certificates/*.pem` with the code of `casty certificates`, but with fixed dates.

Run this only to change the certificates, because every run produces new keys and signatures. The private
keys of the authorities are not kept.
"""

from datetime import UTC, datetime

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from casty.cli.admin.certificates import Authority, Period
from casty.network.roles import CLIENT, MEMBER, Role
from conformance.harness.peer.credentials import FOLDER

ALWAYS = BEGIN, END = datetime(2000, 1, 1, tzinfo=UTC), datetime(2999, 12, 31, tzinfo=UTC)


def _issue(authority: Authority, name: str, role: Role = MEMBER, period: Period = ALWAYS) -> bytes:
    key = ec.generate_private_key(ec.SECP256R1())
    pem = authority.issue(name, role, key, period, ("localhost", "127.0.0.1", "::1"))
    return pem + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def main() -> None:
    right, wrong = (
        Authority.new("Casty conformance suite", ec.generate_private_key(ec.SECP256R1()), ALWAYS) for _ in "ab"
    )
    files = {name: _issue(right, name) for name in ("n1", "n2", "n3")} | {
        "authority": right.certificate.public_bytes(Encoding.PEM),
        "client": _issue(right, "n3", CLIENT),
        "wrong-authority": _issue(wrong, "n3"),
        "expired": _issue(right, "n3", period=(BEGIN, BEGIN.replace(year=2001))),
        "not-yet-valid": _issue(right, "n3", period=(END.replace(month=1), END)),
    }
    for name, pem in files.items():
        (FOLDER / f"{name}.pem").write_bytes(pem)


if __name__ == "__main__":
    main()

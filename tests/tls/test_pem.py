"""sidecar.tls.pem reads the values that cryptography wrote into a certificate."""

import datetime
import ssl

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding
from hypothesis import example, given, settings
from hypothesis import strategies as st

from sidecar.tls.pem import certificates

KEY = Ed25519PrivateKey.from_private_bytes(bytes(32))
# Years have two digits up to the first of them, and four from the second on.
AROUND_2050 = [2_524_607_999, 2_524_608_000]


def made(seconds, uris, critical=False):
    issuer, subject = (x509.Name.from_rfc4514_string(f"CN={name}") for name in ("issuer", "tenure://not/this"))
    begins, ends = (datetime.datetime.fromtimestamp(each, datetime.UTC) for each in sorted(seconds))
    builder = x509.CertificateBuilder().issuer_name(issuer).subject_name(subject).public_key(KEY.public_key())
    builder = builder.serial_number(1).not_valid_before(begins).not_valid_after(ends)
    if uris:
        of_issuer = x509.IssuerAlternativeName([x509.UniformResourceIdentifier("tenure://nor/this")])
        names = x509.SubjectAlternativeName([x509.DNSName("host"), *map(x509.UniformResourceIdentifier, uris)])
        builder = builder.add_extension(of_issuer, False).add_extension(names, critical)
    return builder.sign(KEY, None)


@pytest.mark.gate
@settings(max_examples=50, deadline=None, derandomize=True)
@example(AROUND_2050, ["x" * 127, "x" * 128, "x" * 70_000], True)
@given(st.lists(st.integers(0, 2**37), min_size=2, max_size=2), st.lists(st.text("a:/%", min_size=1)), st.booleans())
def test_names_and_dates_are_parsed(seconds, uris, critical):
    written = made(seconds, uris, critical)
    text = written.public_bytes(Encoding.PEM)
    read, again = certificates("# für n1\n".encode() + text + text.replace(b"\n", b"\r\n"))
    assert read == again
    assert (read.begins, read.ends, read.uris) == (written.not_valid_before_utc, written.not_valid_after_utc, uris)
    assert (read.issuer, read.subject) == (written.issuer.public_bytes()[2:], written.subject.public_bytes()[2:])


@pytest.mark.gate
def test_damaged_certificate_raises_only_value_error():
    der = made(AROUND_2050, ["tenure://c/n1"]).public_bytes(Encoding.DER)
    refused = 0
    for place in range(len(der)):
        with pytest.raises(ValueError):
            certificates(ssl.DER_cert_to_PEM_cert(der[:place]).encode())
        for byte in (b"\x00", b"\x80", b"\xff"):
            try:
                certificates(ssl.DER_cert_to_PEM_cert(der[:place] + byte + der[place + 1 :]).encode())
            except ValueError:
                refused += 1
    assert refused

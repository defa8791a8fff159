"""No form of `tenure certs` replaces a key or certificate that belongs to something else."""

import datetime
import shutil

import pytest
from cryptography.hazmat.primitives import serialization

from sidecar.cli.app import run
from sidecar.tls.issue import write_certificates
from sidecar.tls.ownership import certificates_in, load_key, signed_by


@pytest.fixture
def certs(tmp_path):
    for name, cluster in (("certs", "prod"), ("twin", "prod"), ("other", "drill")):
        write_certificates(tmp_path / name, cluster, {"n1": (), "n2": ()}, clients={"tom": ("*", "admin")})
    return tmp_path / "certs"


def contents(directory):
    return {path: (path.exists() and path.read_bytes(), path.lstat().st_mode) for path in directory.iterdir()}


def take(certs, source, *names):
    for name in names:
        shutil.copy(certs.parent / source / name, certs)


def encrypt(path):
    encryption = serialization.BestAvailableEncryption(b"secret")
    path.write_bytes(
        load_key(path).private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption)
    )


FOREIGN = {
    "only the CA's key": lambda certs: (certs / "ca.pem").unlink(),
    "the CA was moved away": lambda certs: [path.unlink() for path in list(certs.glob("ca.*"))],
    "a damaged CA": lambda certs: (certs / "ca.pem").write_text("damaged"),
    "an encrypted key": lambda certs: encrypt(certs / "ca.key"),
    "another CA's key": lambda certs: take(certs, "twin", "ca.key"),
    "another program's CA": lambda certs: [
        (certs / f"tom.{end}").rename(certs / f"ca.{end}") for end in ("pem", "key")
    ],
    "a link to an unmounted key": lambda certs: ((certs / "ca.key").unlink(), (certs / "ca.key").symlink_to("gone")),
    "a node of another CA": lambda certs: take(certs, "twin", "n2.pem", "n2.key"),
    "a key in a certificate's place": lambda certs: (certs / "n2.key").rename(certs / "n2.pem"),
}


@pytest.mark.parametrize("case", FOREIGN)
@pytest.mark.parametrize("words", ["n0 n1=moved n2 --cluster prod", "--renew", "--renew --new-authority"])
@pytest.mark.gate
def test_foreign_file_leaves_directory_unchanged(certs, case, words, capsys):
    FOREIGN[case](certs)
    before = contents(certs)
    assert run(["certs", *words.split(), "--out", str(certs)]) == 1
    assert str(certs) in capsys.readouterr().err
    assert contents(certs) == before


@pytest.mark.parametrize("words", ["certs n4", "certs n1 n2", "certs --agent a", "config init n1=a n2=b n3=c"])
def test_mistyped_cluster_is_rejected(certs, words, capsys):
    before = contents(certs)
    assert run([*words.split(), "--cluster", "prd", "--out", str(certs)]) == 1
    assert "cluster prod, not prd" in capsys.readouterr().err
    assert contents(certs) == before


def test_key_without_certificate_is_kept(certs, capsys):
    (certs / "hooks.key").write_text("signs webhooks")
    assert run(["certs", "--agent", "hooks", "--cluster", "prod", "--out", str(certs)]) == 1
    assert "move hooks.key away" in capsys.readouterr().err
    assert (certs / "hooks.key").read_text() == "signs webhooks"


def test_renewal_takes_cluster_from_ca(certs, capsys):
    take(certs, "other", "tom.pem", "tom.key")
    before = contents(certs)
    assert run(["certs", "--renew", "--out", str(certs)]) == 0
    assert "tom.pem belongs to another cluster" in capsys.readouterr().err
    assert contents(certs) == before


def test_rotation_keeps_other_trusted_cas(certs):
    other = certs.parent / "other/ca.pem"
    (certs / "ca.pem").write_bytes((certs / "ca.pem").read_bytes() + other.read_bytes())
    assert run(["certs", "--renew", "--new-authority", "--out", str(certs)]) == 0
    assert certificates_in(other)[0] in certificates_in(certs / "ca.pem")


def test_certificate_of_an_expired_ca_is_renewed(tmp_path):
    long_ago = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=800)
    write_certificates(tmp_path, "prod", {"n1": (), "n2": ()}, now=long_ago)
    write_certificates(tmp_path, "prod", {"n1": ()})
    assert run(["certs", "--renew", "--out", str(tmp_path)]) == 0
    assert signed_by(certificates_in(tmp_path / "n2.pem")[0], certificates_in(tmp_path / "ca.pem")[0])

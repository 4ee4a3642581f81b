"""`basalt cert`, the checks of a process's own certificates, their reloading, and the errors of refused connections."""

import contextlib
import datetime
import http.client
import os
import re
import socket
import ssl
import subprocess
import time

import pytest
from client.patience import wait_for
from client.process import binary, dev
from client.servers import Server, start_node
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.x509.name import _ASN1Type

DAY = 86400


def basalt(*words):
    return subprocess.run([binary(), *map(str, words)], capture_output=True, text=True, timeout=120)


def succeeds(*words):
    result = basalt(*words)
    assert result.returncode == 0, result.stderr
    return result.stdout


def fails(*words):
    result = basalt(*words)
    assert result.returncode != 0, result.stdout
    return result.stderr


def flags(certs, name, ca="ca"):
    return "--cacert", certs / f"{ca}.pem", "--cert", certs / f"{name}.pem", "--key", certs / f"{name}-key.pem"


def tls_settings(certs, name):
    paths = zip(("ca", "cert", "key"), flags(certs, name)[1::2], strict=True)
    return "".join(f'security.{kind}-path = "{path}"\n' for kind, path in paths)


def authorization():
    return 'security.authorization = { mode = "enforce", nodes = ["node"], admins = ["admin"] }\n'


def load(certs, name):
    return x509.load_pem_x509_certificate((certs / f"{name}.pem").read_bytes())


def contents(certs):
    return {path.name: path.read_bytes() for path in certs.iterdir()}


def forge(certs, name, start=-DAY, end=DAY, is_ca=False, curve=ec.SECP256R1, issuer="ca", renews=None):
    """Writes a certificate for 127.0.0.1 that `basalt cert` would not issue. Times are in seconds from now."""

    def key_of(name):
        return serialization.load_pem_private_key((certs / f"{name}-key.pem").read_bytes(), None)

    key, now = (
        key_of(renews) if renews else ec.generate_private_key(curve()),
        datetime.datetime.now(datetime.UTC),
    )
    subject = load(certs, renews).subject if renews else x509.Name.from_rfc4514_string(f"CN={name}")
    times = [now + datetime.timedelta(seconds=seconds) for seconds in (start, end)]
    builder = x509.CertificateBuilder(
        load(certs, issuer).subject, subject, key.public_key(), 1 + time.time_ns(), *times
    )
    hosts = load(certs, "node").extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    builder = builder.add_extension(x509.BasicConstraints(is_ca, None), True).add_extension(hosts, False)
    pem, signed = serialization.Encoding.PEM, builder.sign(key_of(issuer), hashes.SHA256())
    plain = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (certs / f"{name}-key.pem").write_bytes(plain)
    (certs / f"{name}.pem").write_bytes(signed.public_bytes(pem))


def forge_version_1(certs, name):
    """Newer OpenSSL programs always write version 3, so this removes the version and the extensions."""

    def split(der):
        """Returns the elements of a sequence."""

        def head(at):
            count = der[at + 1] & 0x7F if der[at + 1] > 0x7F else 0
            return at + 2 + count, int.from_bytes(der[at + 2 : at + 2 + count], "big") if count else der[at + 1]

        at, parts = head(0)[0], []
        while at < len(der):
            parts.append(der[at : sum(head(at))])
            at += len(parts[-1])
        return parts

    def sequence(parts):
        body = b"".join(parts)
        return b"\x30" + (b"\x81%c" % len(body) if len(body) < 256 else b"\x82" + len(body).to_bytes(2, "big")) + body

    forge(certs, name)
    signed, algorithm, _ = split(load(certs, name).public_bytes(serialization.Encoding.DER))
    signed = sequence(split(signed)[1:-1])
    key = serialization.load_pem_private_key((certs / "ca-key.pem").read_bytes(), None)
    signature = b"\0" + key.sign(signed, ec.ECDSA(hashes.SHA256()))
    der = sequence([signed, algorithm, b"\x03%c" % len(signature) + signature])
    (certs / f"{name}.pem").write_text(ssl.DER_cert_to_PEM_cert(der))


def connect(certs, address, name="admin"):
    """A connection of OpenSSL, with its strictest checks of the server's certificate."""
    context = ssl.create_default_context(cafile=certs / "ca.pem")
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.load_cert_chain(certs / f"{name}.pem", certs / f"{name}-key.pem")
    return contextlib.closing(http.client.HTTPSConnection(address, context=context, timeout=30))


def metrics(connection):
    """Returns the TLS metrics of a process, without their prefix."""
    connection.request("GET", "/metrics")
    page = connection.getresponse().read().decode()
    return {name: float(value) for name, value in re.findall(r"^\w+_net_tls_(\S+) (\S+)$", page, re.MULTILINE)}


def expiry(connection, file="cert"):
    return metrics(connection)[f'expiry_timestamp_seconds{{file="{file}"}}']


@pytest.fixture
def certs(tmp_path):
    succeeds("cert", "init", "--dir", tmp_path / "certs")
    return tmp_path / "certs"


@pytest.fixture
def pd(certs, tmp_path):
    """The address of a PD member that uses a copy of the files, and whose log is `pd.log`."""
    (tmp_path / "live").mkdir()
    for name, data in contents(certs).items():
        (tmp_path / "live" / name).write_bytes(data)
    with contextlib.ExitStack() as stack:
        words = ["pd", "--addr=127.0.0.1:0", f"--data-dir={tmp_path / 'pd'}", *flags(tmp_path / "live", "node")]
        yield Server(stack, tmp_path / "pd.log", *map(str, words)).ready()["address"]


def test_a_cluster_starts_with_new_certificates_and_takes_renewed_ones(certs, tmp_path):
    with dev(tmp_path / "dev", flags=["--certs", str(certs)]) as about:
        succeeds("cert", "issue", "Tenant Ä", "--file", "tenant", "--dir", certs)
        succeeds("ctl", "--pd", about["pd"], *flags(certs, "admin"), "put", "hello", "world")
        assert "world" in succeeds("ctl", "--pd", about["pd"], *flags(certs, "tenant"), "get", "hello")
        old, key = load(certs, "node"), (certs / "node-key.pem").read_bytes()
        for days, address in (30, about["pd"]), (40, about["nodes"][0]["status"].removeprefix("https://")):
            # As for Prometheus, the connection stays open.
            with connect(certs, address) as connection:
                assert expiry(connection, "ca") == load(certs, "ca").not_valid_after_utc.timestamp()
                succeeds("cert", "renew", "node", "admin", "--days", days, "--dir", certs)
                new = load(certs, "node").not_valid_after_utc.timestamp()
                assert abs(new - time.time() - days * DAY) < 600
                wait_for("the new expiry time", lambda new=new, connection=connection: expiry(connection) == new)
        renewed = load(certs, "node")
        assert (renewed.subject, list(renewed.extensions)) == (old.subject, list(old.extensions))
        assert renewed.serial_number != old.serial_number and (certs / "node-key.pem").read_bytes() == key
        assert "world" in succeeds("ctl", "--pd", about["pd"], *flags(certs, "admin"), "get", "hello")
    names = [load(certs, name).subject.rfc4514_string() for name in ("node", "admin", "tenant")]
    assert names == ["CN=node", "CN=admin", "CN=Tenant Ä"]
    assert {load(certs, name).public_key().curve.name for name in ("ca", "node", "tenant")} == {"secp256r1"}
    assert {path.stat().st_mode & 0o777 for path in certs.glob("*-key.pem")} == {0o600}
    assert re.search(r"node\.pem +node +20\S+Z +localhost,127.0.0.1,::1", succeeds("cert", "list", "--dir", certs))


def test_a_refused_command_changes_no_file(certs, tmp_path):
    before = contents(certs)
    for words, expected in [
        (["init"], "ca.pem exists"),
        (["issue", "admin"], "admin.pem exists"),
        (["issue", "ca", "--force"], "is the CA"),
        (["issue", "ca-key", "--force"], "cannot be a file name"),
        (["issue", "../up"], "cannot be a file name"),
        (["issue", "node", "--file", "second"], "set --hosts"),
        (["issue", "tidb", "--hosts", "db:4000"], "without a scheme or port"),
        (["issue", "tidb", "--hosts", "0.0.0.0"], "advertised host"),
        (["issue", "tidb", "--days", "0"], "--days"),
        (["renew", "node", "missing"], "missing.pem"),
    ]:
        assert expected in fails("cert", *words, "--dir", certs)
    assert contents(certs) == before
    assert "basalt cert init" in fails("cert", "issue", "tidb", "--dir", tmp_path / "none")
    assert "basalt cert init" in fails("dev", "--pd-port=0", "--certs", tmp_path, "--data-dir", tmp_path / "data")
    succeeds("cert", "issue", "admin", "--force", "--days", 9999, "--dir", certs)
    assert contents(certs)["admin-key.pem"] != before["admin-key.pem"]
    assert load(certs, "admin").not_valid_after_utc == load(certs, "ca").not_valid_after_utc


DEFECTS = {
    "is X.509 version 1": forge_version_1,
    "has CA:TRUE": lambda certs, name: forge(certs, name, is_ca=True),
    "secp256k1": lambda certs, name: forge(certs, name, curve=ec.SECP256K1),
    "expired at": lambda certs, name: forge(certs, name, end=-60),
    "is not valid before": lambda certs, name: forge(certs, name, start=3600),
}


@pytest.mark.parametrize("cause", DEFECTS)
def test_a_defect_is_named_by_the_process_itself_and_by_its_peer(certs, pd, tmp_path, cause):
    DEFECTS[cause](certs, "bad")
    tls = flags(certs, "bad")
    (tmp_path / "node.toml").write_text(
        '[security]\nca-path = "{}"\ncert-path = "{}"\nkey-path = "{}"'.format(*tls[1::2])
    )
    for words in [
        ["ctl", "--pd", pd, *tls, "stores"],
        ["pd", "--config-check", *tls],
        ["pd", "--addr=127.0.0.1:0", "--allow-buffered", "--data-dir", tmp_path / "second", *tls],
        ["serve", "--config-check", "--config", tmp_path / "node.toml"],
    ]:
        message = fails(*words)
        assert cause in message and "bad.pem" in message and "does not match" not in message
    with pytest.raises(OSError), connect(certs, pd, "bad") as connection:
        metrics(connection)
    wait_for("the cause in the log", lambda: cause in (tmp_path / "pd.log").read_text())


def test_ctl_names_why_a_connection_fails(certs, pd, tmp_path, cluster):
    succeeds("cert", "init", "--dir", tmp_path / "other")
    (tmp_path / "other/ours.pem").write_bytes((certs / "ca.pem").read_bytes())
    for address, tls, expected in [
        (pd, [], "this port requires TLS"),
        (cluster.pd_address, flags(certs, "admin"), "sent plain text"),
        (pd, flags(tmp_path / "other", "admin"), "no trusted CA has signed it"),
        (pd, flags(tmp_path / "other", "admin", ca="ours"), "does not trust the CA"),
    ]:
        assert expected in fails("ctl", "--pd", address, *tls, "stores")
    succeeds("cert", "issue", "node", "--hosts", "elsewhere", "--force", "--dir", tmp_path / "live")
    with contextlib.ExitStack() as stack:
        words = "pd", "--addr=127.0.0.1:0", f"--data-dir={tmp_path / 'second'}", *flags(tmp_path / "live", "node")
        server = Server(stack, tmp_path / "second.log", *words)
        refusal = fails("ctl", "--pd", server.ready()["address"], *flags(certs, "admin"), "stores")
        assert "add this host to its subjectAltName" in refusal
        wait_for("a warning", lambda: "lacks the advertised host 127.0.0.1" in server.log.read_text())


def test_a_reload_keeps_good_certificates_until_the_new_ones_are_valid(certs, pd, tmp_path):
    live, good = tmp_path / "live", contents(certs)
    succeeds("cert", "init", "--dir", tmp_path / "other")
    forge(certs, "expired", end=-60, renews="node")
    forge(certs, "old-ca", end=-60, is_ca=True, renews="ca")
    forge(certs, "middle", end=-60, is_ca=True)
    forge(certs, "below", issuer="middle", renews="node")
    files = contents(certs)

    def install(name, data):
        (live / "next").write_bytes(data)
        (live / "next").rename(live / name)

    with connect(certs, pd) as connection:
        first = expiry(connection)
        for count, (name, data, cause) in enumerate(
            [
                ("node.pem", files["expired.pem"], "CN=node expired at"),
                ("node.pem", files["below.pem"] + files["middle.pem"], "CN=middle expired at"),
                ("ca.pem", files["old-ca.pem"], "ca.pem: the certificate CN=Basalt CA"),
                ("ca.pem", (tmp_path / "other/ca.pem").read_bytes(), "peers would refuse it"),
            ]
        ):
            install(name, data)
            wait_for("a refusal", lambda count=count: metrics(connection)["reloads_refused_total"] > count)
            wait_for("its cause", lambda cause=cause: cause in (tmp_path / "pd.log").read_text())
            with connect(certs, pd) as fresh:
                assert expiry(fresh) == first
            install(name, good[name])

        # An expired CA beside a valid one does no harm. A certificate is loaded once it is valid.
        install("ca.pem", files["old-ca.pem"] + good["ca.pem"])
        forge(certs, "early", start=3, renews="node")
        install("node.pem", (certs / "early.pem").read_bytes())
        wait_for("the new certificate", lambda: expiry(connection) != first)
        assert time.time() >= load(certs, "early").not_valid_before_utc.timestamp()


def variant(certs, subject=None, extension=None, serial=1, signer=None, digest=hashes.SHA256, **signing):
    """Returns the node's certificate with other parts. Its key stays the same."""
    node, extensions = load(certs, "node"), {part.oid: part.value for part in load(certs, "node").extensions}
    times = node.not_valid_before_utc, node.not_valid_after_utc
    builder = x509.CertificateBuilder(node.issuer, subject or node.subject, node.public_key(), serial, *times)
    for value in (extensions | ({extension.oid: extension} if extension else {})).values():
        builder = builder.add_extension(value, False)
    signer = signer or serialization.load_pem_private_key((certs / "ca-key.pem").read_bytes(), None)
    return builder.sign(signer, digest(), **signing).public_bytes(serialization.Encoding.PEM)


def replace(path, data):
    path.with_name("next").write_bytes(data)
    path.with_name("next").rename(path)


def test_a_reload_takes_nothing_that_locks_the_process_out(certs, tmp_path):
    config, good = tls_settings(certs, "node") + authorization(), contents(certs)["node.pem"]
    (tmp_path / "pd.toml").write_text(config)
    renewals = {
        'nodes lacks "db1"': variant(certs, x509.Name.from_rfc4514_string("CN=db1")),
        "advertised host 127.0.0.1": variant(certs, extension=x509.SubjectAlternativeName([x509.DNSName("db1")])),
        "also serverAuth": variant(certs, extension=x509.ExtendedKeyUsage([x509.OID_CLIENT_AUTH])),
        "is skipped": good + b"  " + good,
    }
    with contextlib.ExitStack() as stack:
        words = "pd", "--addr=127.0.0.1:0", f"--data-dir={tmp_path / 'pd'}", f"--config={tmp_path / 'pd.toml'}"
        pd = Server(stack, tmp_path / "pd.log", *words).ready()["address"]
        node = start_node(stack, tmp_path, tmp_path / "node", pd, config + "storage.reserve-space = 0").ready()

        def has_refused(address, log, cause):
            with connect(certs, address) as connection:
                assert metrics(connection)["reloads_total"] == 0
            return cause in (tmp_path / log).read_text()

        for cause, data in renewals.items():
            replace(certs / "node.pem", data)
            for process in (pd, "pd.log"), (node["status"].removeprefix("https://"), "node.log"):
                wait_for(cause, lambda process=process, cause=cause: has_refused(*process, cause))


def test_files_are_read_as_cat_and_editors_leave_them(certs, pd, tmp_path):
    succeeds("cert", "init", "--dir", tmp_path / "other")
    files, other, mark = contents(certs), contents(tmp_path / "other")["ca.pem"], b"\xef\xbb\xbf"
    ours, words = files["ca.pem"], ("ctl", "--pd", pd, *flags(certs, "admin"), "member")
    for name in "admin.pem", "admin-key.pem":
        (certs / name).write_bytes(mark + files[name])
    for data in other.rstrip() + ours, mark + ours + other, other.rstrip() + mark + ours.replace(b"\n", b"\r\n"):
        (certs / "ca.pem").write_bytes(data)
        succeeds(*words)
    (certs / "ca.pem").write_bytes(other + b"# " + ours)
    assert "no trusted CA" in fails(*words)


def test_a_server_names_the_real_fault_of_its_files(certs, tmp_path):
    (tmp_path / "check.toml").write_text(tls_settings(certs, "node") + authorization())
    forge(certs, "expired", end=-60, is_ca=True)
    good, pem = contents(certs), serialization.Encoding.PEM
    key, passphrase = serialization.load_pem_private_key(good["node-key.pem"], None), b"passphrase"
    forms = serialization.PrivateFormat.PKCS8, serialization.PrivateFormat.TraditionalOpenSSL
    locked = [key.private_bytes(pem, form, serialization.BestAvailableEncryption(passphrase)) for form in forms]
    pss = padding.PSS(padding.MGF1(hashes.SHA256()), padding.PSS.MAX_LENGTH)
    teletex = x509.Name([x509.NameAttribute(x509.OID_COMMON_NAME, "node", _ASN1Type.T61String)])
    for name, data, starts, cause in [
        ("node.pem", variant(certs, signer=rsa.generate_private_key(65537, 2048), rsa_padding=pss), True, "saltlen"),
        ("node.pem", variant(certs, extension=x509.ExtendedKeyUsage([x509.OID_SERVER_AUTH])), True, "clientAuth"),
        ("node.pem", variant(certs, signer=key), True, "no trusted CA"),
        ("node.pem", good["node.pem"].rstrip() + good["expired.pem"], True, "CN=expired expired"),
        ("node.pem", variant(certs, x509.Name.from_rfc4514_string("CN=node,CN=db1")), False, "2 common names"),
        ("node.pem", variant(certs, teletex), False, "TeletexString"),
        ("node.pem", variant(certs, serial=2**250), False, "serial number"),
        *((name, good[name][:100], False, "is truncated") for name in ["node.pem", "node-key.pem"]),
        *(("node-key.pem", data, False, "has a passphrase") for data in locked),
    ]:
        (certs / name).write_bytes(data)
        result = basalt("pd", "--config-check", "--config", tmp_path / "check.toml")
        assert cause in result.stderr and (result.returncode == 0) == starts, (cause, result.stderr)
        (certs / name).write_bytes(good[name])
    assert basalt("pd", "--config-check", "--config", tmp_path / "check.toml").stderr == ""


def test_p521_sha512_and_a_key_without_its_public_part_work(certs, pd):
    forge(certs, "large", curve=ec.SECP521R1)
    succeeds("ctl", "--pd", pd, *flags(certs, "large"), "member")
    (certs / "node.pem").write_bytes(variant(certs, digest=hashes.SHA512))
    # As Java writes it.
    key = serialization.load_pem_private_key((certs / "node-key.pem").read_bytes(), None)
    bare = bytes.fromhex("3041020100301306072a8648ce3d020106082a8648ce3d030107042730250201010420")
    bare = ssl.DER_cert_to_PEM_cert(bare + key.private_numbers().private_value.to_bytes(32))
    (certs / "node-key.pem").write_text(bare.replace("CERTIFICATE", "PRIVATE KEY"))
    succeeds("ctl", "--pd", pd, *flags(certs, "node"), "member")


@pytest.mark.parametrize("form", ["-conv_form compressed", "-param_enc explicit"])
def test_an_unusual_form_of_a_good_key_is_named(certs, form):
    for command in [
        f"ec -in node-key.pem {form} -out odd-key.pem",
        "req -x509 -key odd-key.pem -CA ca.pem -CAkey ca-key.pem -subj /CN=odd -addext basicConstraints=CA:FALSE"
        " -out odd.pem",
    ]:
        subprocess.run(["openssl", *command.split()], cwd=certs, check=True, capture_output=True)
    assert "-conv_form uncompressed -param_enc named_curve" in fails("pd", "--config-check", *flags(certs, "odd"))


def test_a_renewal_follows_a_symbolic_link(certs, tmp_path):
    target = (certs / "admin.pem").rename(tmp_path / "deployed.pem")
    (certs / "admin.pem").symlink_to(target)
    old = target.read_bytes()
    succeeds("cert", "renew", "admin", "--dir", certs)
    assert (certs / "admin.pem").is_symlink() and target.read_bytes() != old


def test_a_replaced_file_keeps_its_group_and_mode(certs):
    group = 4242 if os.geteuid() == 0 else max([os.getegid(), *os.getgroups()])
    modes = {certs / "admin-key.pem": 0o640, certs / "admin.pem": 0o664}
    for path, mode in modes.items():
        os.chown(path, -1, group)
        path.chmod(mode)
    for words in ["renew", "admin"], ["issue", "admin", "--force"]:
        succeeds("cert", *words, "--dir", certs)
        assert all((path.stat().st_gid, path.stat().st_mode & 0o777) == (group, mode) for path, mode in modes.items())


def test_config_check_refuses_what_a_start_refuses(tmp_path):
    members = "a=http://127.0.0.1:1,b=http://127.0.0.1:2"
    check = "pd", "--config-check", "--initial-cluster"
    ten = ",".join(f"{name}=http://127.0.0.1:{port}" for port, name in enumerate("abcdefghij", 1))
    assert "at most 9 members" in fails(*check, ten, "--name=a")
    succeeds(*check, members, "--name=a")
    assert "no member named d" in fails(*check, f"{members},c=http://127.0.0.1:3", "--name=d")
    succeeds(*check, f"{members},c=http://127.0.0.1:3", "--name=a")
    (tmp_path / "node.toml").write_text("basalt.max-connections = 4000000000")
    words = "serve", "--config", tmp_path / "node.toml"
    with socket.create_server(("127.0.0.1", 0)) as silent:
        addresses = f"--pd=127.0.0.1:{silent.getsockname()[1]}", "--addr=127.0.0.1:0", "--status-addr=127.0.0.1:0"
        refusal = fails(*words, *addresses, "--data-dir", tmp_path / "data").splitlines()[-1]
    assert "the limit of open files" in refusal and refusal == fails(*words, "--config-check").splitlines()[-1]

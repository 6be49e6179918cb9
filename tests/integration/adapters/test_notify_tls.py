"""Notifications by email and HTTPS trust a private CA, as rotator's other connections do."""

import ssl
import subprocess

import pytest

from rotator.adapters.notify import send_to_url
from rotator.secret import Secret
from tests.support.network.loopback import CERTIFICATE, Loopback, head, read_message

URLS = {
    "https": "jsons://{}/hook",
    "smtps": "mailtos://{}?mode=ssl&from=rotator@example.test&to=ops@example.test",
    "starttls": "mailtos://{}?mode=starttls&from=rotator@example.test&to=ops@example.test",
}


@pytest.fixture(scope="module")
def pki(tmp_path_factory):
    """Issue a server's certificate from a CA without `keyUsage`, which strict verification rejects."""
    folder = tmp_path_factory.mktemp("pki")
    (folder / "empty.cnf").touch()
    create = (
        "openssl req -config empty.cnf -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    )
    issued = "-CA ca.pem -CAkey ca.key -addext subjectAltName=IP:127.0.0.1"
    for options in (
        "-keyout ca.key -out ca.pem -subj /CN=CA -addext basicConstraints=critical,CA:TRUE",
        f"-keyout server.key -out server.pem -subj /CN=server {issued}",
    ):
        subprocess.run(f"{create} {options}".split(), cwd=folder, check=True, capture_output=True)
    return folder


class Destination(Loopback):
    def __init__(self, protocol, pki):
        super().__init__()
        self.protocol = protocol
        self.accepted = 0
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(pki / "server.pem", pki / "server.key")

    def serve(self, connection):
        with connection:
            if self.protocol == "starttls":
                for reply in (b"220 ready", b"250-mail\r\n250 STARTTLS"):
                    connection.sendall(reply + b"\r\n")
                    connection.recv(1000)
                connection.sendall(b"220 continue\r\n")
            with self.tls.wrap_socket(connection, server_side=True) as secured:
                if self.protocol != "https":
                    self._receive_mail(secured)
                elif read_message(secured):
                    self.accepted += 1
                    secured.sendall(head(200, {"Content-Length": "0"}))

    def _receive_mail(self, connection):
        if self.protocol == "smtps":
            connection.sendall(b"220 ready\r\n")
        with connection.makefile("rb") as lines:
            for line in lines:
                if line.lower() == b"data\r\n":
                    connection.sendall(b"354 continue\r\n")
                    next(text for text in lines if text == b".\r\n")
                    self.accepted += 1
                connection.sendall(b"250 ok\r\n")

    def notify(self, options=""):
        url = URLS[self.protocol].format(self.host_and_port) + options
        return send_to_url(Secret(url), "title", "text")


@pytest.fixture(params=URLS)
def destination(request, pki, monkeypatch):
    for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("SSL_CERT_FILE", str(CERTIFICATE))
    with Destination(request.param, pki) as server:
        yield server


@pytest.mark.parametrize("variable", ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"])
def test_a_private_ca_is_trusted_only_while_a_variable_names_it(
    destination, pki, monkeypatch, variable
):
    monkeypatch.setenv(variable, str(pki / "ca.pem"))
    assert destination.notify() == ""
    monkeypatch.setenv(variable, str(CERTIFICATE))
    failure = destination.notify()
    assert "certificate verification failed: unable to get local issuer certificate" in failure
    assert ("REQUESTS_CA_BUNDLE" in failure) is (variable == "REQUESTS_CA_BUNDLE")
    assert destination.accepted == 1


@pytest.mark.parametrize("bundle", ["missing.pem", "empty.cnf"])
def test_an_unusable_bundle_is_named_and_stops_no_email(destination, pki, monkeypatch, bundle):
    monkeypatch.setenv("SSL_CERT_FILE", str(pki / "ca.pem"))
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(pki / bundle))
    failure = destination.notify()
    if destination.protocol == "https":
        assert failure.startswith(f"{pki / bundle}: ")
        assert failure.endswith("correct REQUESTS_CA_BUNDLE")
    else:
        assert (failure, destination.accepted) == ("", 1)


@pytest.mark.parametrize("destination", ["starttls"], indirect=True)
def test_an_email_url_can_turn_off_verification(destination):
    assert (destination.notify("&verify=no"), destination.accepted) == ("", 1)

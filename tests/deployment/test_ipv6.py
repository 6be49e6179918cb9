"""The HTTP server on IPv6, which not every contributor's machine or container has."""

from tests.support.network.echo_server import send_request, serving


def test_ipv6_is_served() -> None:
    with serving(host="::1") as server:
        assert b"200 OK" in send_request(server, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
    with serving(host="::") as (_, port):
        ipv4_address = ("127.0.0.1", port)  # most clusters send their probes over IPv4
        assert b"200 OK" in send_request(ipv4_address, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")

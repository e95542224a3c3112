"""A real HTTP server that fakes nodes, the load balancer and cloud services.

It listens on one port of every loopback address, and each address has its own pages.
"""

import socket
import ssl
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple


@dataclass(frozen=True)
class Page:
    """An HTTP response.

    `promised_bytes` overrides Content-Length, `pause_seconds` delays each byte, and
    `clock_seconds` shifts the Date header. Status 0 closes the connection, and -1 never responds.
    """

    body: bytes | str = "<!doctype html><h1>a node</h1>"
    status: int = 200
    headers: Mapping[str, str] = field(default_factory=dict)
    promised_bytes: int | None = None
    pause_seconds: float = 0.0
    clock_seconds: float = 0.0


SILENT = Page(status=-1)
CLOSES = Page(status=0)
NOT_FOUND = Page("not found", 404)


class InvalidFakeError(Exception):
    """A fake was to send what the real system never does. This fails the test even in a handler."""


class RecordedRequest(NamedTuple):
    """A request that the server received."""

    path: str  # Without the query string.
    headers: Mapping[str, str]
    connection: int  # The client's port.
    at: float  # Wall-clock time.
    content: bytes | None = None  # The body of a POST.
    query: str = ""


@dataclass
class Site:
    """The pages and recorded requests of one address. Other paths return 404."""

    url: str
    pages: dict[str, Page | Callable[[RecordedRequest], Page]] = field(default_factory=dict)
    asked: list[RecordedRequest] = field(default_factory=list)
    cut_off: list[str] = field(default_factory=list)  # Paths whose response the client aborted.

    def asked_for(self, path):
        return [request for request in self.asked if request.path == path]


@dataclass
class WebServers:
    """The running server."""

    port: int
    sites: dict[str, Site] = field(default_factory=dict)
    stopped: threading.Event = field(default_factory=threading.Event)

    def site(self, address):
        return self.sites.setdefault(address, Site(f"http://{address}:{self.port}"))

    @property
    def asked(self):
        """The requests to all addresses."""
        return [request for site in list(self.sites.values()) for request in site.asked]


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"  # Keep connections open, as Apache does.
    # Otherwise the body would wait 40 ms for the ACK of the headers.
    disable_nagle_algorithm = True

    def do_POST(self):
        self.do_GET(self.rfile.read(int(self.headers["Content-Length"])))

    def do_GET(self, content=None):
        self.site = self.server.web.site(self.connection.getsockname()[0])
        path, _, query = self.path.partition("?")
        client_port = self.client_address[1]
        request = RecordedRequest(
            path, dict(self.headers), client_port, time.time(), content, query
        )
        self.site.asked.append(request)
        page = self.site.pages.get(path, NOT_FOUND)
        if not isinstance(page, Page):
            page = page(request)
        if page.status > 0:
            self.send_page(page)
            return
        self.close_connection = True
        self.server.web.stopped.wait(0 if page.status == 0 else None)

    def send_page(self, page):
        body = page.body.encode() if isinstance(page.body, str) else page.body
        promised = len(body) if page.promised_bytes is None else page.promised_bytes
        self.close_connection = promised != len(body)
        self.clock_seconds = page.clock_seconds
        self.send_response(page.status)
        headers = {"Content-Length": str(promised), "Content-Type": "text/html"}
        for name, value in (headers | dict(page.headers)).items():
            self.send_header(name, value)
        self.end_headers()
        try:
            if page.pause_seconds:
                self.send_slowly(body, page.pause_seconds)
            else:
                self.wfile.write(body)
        except OSError:
            self.site.cut_off.append(self.path)
            self.close_connection = True

    def send_slowly(self, body, pause_seconds):
        for byte in body:
            if self.server.web.stopped.wait(pause_seconds):
                return
            self.wfile.write(bytes([byte]))

    def date_time_string(self, timestamp=None):
        now = time.time() if timestamp is None else timestamp
        return super().date_time_string(int(now + self.clock_seconds))

    def log_message(self, format, *args):  # noqa: A002 - the base class uses this name
        pass


class _Server(ThreadingHTTPServer):
    request_queue_size = 256
    block_on_close = False

    def __init__(self):
        super().__init__(("", 0), _Handler)
        self.web = WebServers(self.server_address[1])
        self.fake_errors = []

    def handle_error(self, _request, _client_address):
        # Other errors are ignored, because some tests disconnect on purpose.
        if isinstance(error := sys.exc_info()[1], InvalidFakeError):
            self.fake_errors.append(error)

    def server_bind(self):
        # Listen on all loopback addresses, and on no others.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        super().server_bind()


@contextmanager
def open_web_servers(*certificate):
    """Run the server. It uses HTTPS if the paths of a certificate and its key are given."""
    server = _Server()
    if certificate:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*certificate)
        server.socket = context.wrap_socket(
            server.socket, server_side=True, do_handshake_on_connect=False
        )
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
    thread.start()
    try:
        yield server.web
    finally:
        server.web.stopped.set()
        server.shutdown()
        server.server_close()
        thread.join()
    if server.fake_errors:
        raise server.fake_errors[0]

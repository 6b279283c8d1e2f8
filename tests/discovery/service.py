"""What the mocks of the discovery services share: items, pages, faults and the record of requests."""

import http.server
import json
import ssl
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from email.message import Message
from pathlib import Path
from typing import Any, ClassVar, TypeVar
from urllib.parse import parse_qsl, unquote, urlsplit

Json = dict[str, Any]
Item = TypeVar("Item")

# Faults that are not the failure of one kind of request.
NEXT_PAGE = "the second page"
REVOKED = "revoked sessions"
# The number of the item whose details fail.
BAD_ITEM = 2


@dataclass
class Request:
    method: str
    target: str
    headers: Message
    body: bytes

    @property
    def path(self) -> str:
        return unquote(urlsplit(self.target).path)

    @property
    def parameters(self) -> list[tuple[str, str]]:
        """Those of the query, and of a form in the body."""
        is_form = self.headers.get_content_type() == "application/x-www-form-urlencoded"
        return parse_qsl(self.body.decode() if is_form else urlsplit(self.target).query, keep_blank_values=True)

    def parameter(self, name: str, default: str = "") -> str:
        return dict(self.parameters).get(name, default)

    def header(self, name: str) -> str:
        return str(self.headers.get(name, ""))


@dataclass
class Response:
    """The body is text, a stream of lines, or a value to send as JSON."""

    body: Any = None
    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)
    text: str | None = None
    stream: Iterable[str] | None = None


class Failure(Exception):
    """The request fails because of the scenario."""


class Rejection(Exception):
    """The real service would reject the request."""


def require(condition: object, problem: str) -> None:
    if not condition:
        raise Rejection(problem)


def leaves(value: object, path: str) -> list[str]:
    """Describes a JSON value, with one line for each scalar."""
    if isinstance(value, dict):
        return [line for key, inner in value.items() for line in leaves(inner, f"{path}.{key}")]
    return [f"{path}={json.dumps(value)}"]


class Service:
    """One mock for one job of one program. It has three items at first, and four after `grow`."""

    mechanism: ClassVar[str]
    # The configurations to compare, each with the kinds of requests that fail in turn.
    variants: ClassVar[dict[str, tuple[str, ...]]]
    # Kinds of requests that a program may send only once, so that they fail only from the start.
    sent_once: ClassVar[tuple[str, ...]] = ()
    has_pages: ClassVar[bool] = False
    uses_tls: ClassVar[bool] = False

    def __init__(self, key: str, variant: str, is_paged: bool, directory: Path) -> None:
        # The key identifies this mock at an endpoint that is set for a whole process.
        self.key = key
        self.variant = variant
        self.is_paged = is_paged
        self.directory = directory
        self.numbers = [1, 2, 3]
        self.fault = ""
        self.faults_hit = 0
        self.session = "session-0"
        self.requests: set[str] = set()
        self.rejections: set[str] = set()
        self.port = serve(self.handle, directory if self.uses_tls else None)
        self.url = f"http://127.0.0.1:{self.port}"

    def settings(self) -> Json:
        """Returns the item of `*_sd_configs`, in which every endpoint is on loopback."""
        raise NotImplementedError

    def respond(self, request: Request) -> Response:
        raise NotImplementedError

    def error(self, status: int, message: str) -> Response:
        return Response({"message": message}, status)

    def grow(self, fault: str) -> None:
        self.fault = fault
        self.numbers = [1, 2, 3, 4]
        if fault == REVOKED:
            self.session = "session-1"

    def handle(self, request: Request) -> Response:
        try:
            return self.respond(request)
        except Failure:
            return self.error(500, "internal error")
        except Rejection as rejection:
            self.rejections.add(f"{request.method} {request.path}: {rejection}")
            return self.error(400, str(rejection))

    def record(self, kind: str, request: Request, *details: str, path: str = "") -> None:
        """Records a request, and fails it if the scenario says so."""
        parameters = [f"{name}={value}" for name, value in request.parameters]
        self.record_details(kind, f"{request.method} {path or request.path}", *parameters, *details)

    def record_details(self, kind: str, *details: str) -> None:
        self.requests |= {f"{kind}: {self.anonymize(detail)}" for detail in details}
        self.fail_if(kind)

    def fail_if(self, fault: str) -> None:
        if self.fault == fault:
            self.faults_hit += 1
            raise Failure

    def has_session(self, session: str) -> bool:
        self.faults_hit += session != self.session and self.fault == REVOKED
        return session == self.session

    def page(self, items: Sequence[Item], start: int) -> tuple[Sequence[Item], bool]:
        """Returns the page that begins at `start`, and whether there are more."""
        if start:
            self.fail_if(NEXT_PAGE)
        return items[start : start + self.page_size], start + self.page_size < len(items)

    @property
    def page_size(self) -> int:
        return 2 if self.is_paged else 20

    def anonymize(self, text: str) -> str:
        return text.replace(self.key, "KEY").replace(f":{self.port}", ":PORT")


def item_kind(name: str, number: int) -> str:
    return f"one {name}" if number == BAD_ITEM else f"another {name}"


def serve(handle: Callable[[Request], Response], certificates: Path | None = None) -> int:
    """Starts a server on loopback and returns its port."""

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            response = handle(Request(self.command, self.path, self.headers, body))
            content = (json.dumps(response.body) if response.text is None else response.text).encode()
            length = {"Content-Length": str(len(content))} if response.stream is None else {"Connection": "close"}
            self.send_response(response.status)
            for name, value in ({"Content-Type": "application/json"} | length | response.headers).items():
                self.send_header(name, value)
            self.end_headers()
            if response.stream is not None:
                for line in response.stream:
                    self.wfile.write(line.encode() + b"\n")
            elif self.command != "HEAD" and response.status != 304:
                self.wfile.write(content)

        do_POST = do_HEAD = do_GET

        def handle(self) -> None:
            try:
                super().handle()
            except ConnectionError:
                self.close_connection = True

        def log_message(self, format: str, *args: object) -> None:
            pass

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.socket.listen(128)
    if certificates:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificates / "cert.pem", certificates / "key.pem")
        server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, args=(3600,), daemon=True).start()
    return server.server_port

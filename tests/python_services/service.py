"""A small service with the default metrics of a Python library, which sends requests to itself.

Usage: service.py plain|django|fastapi|flask

Prints its loopback address, and runs until its standard input is closed. Every fourth request fails.
"""

import contextlib
import http.client
import itertools
import socket
import socketserver
import sys
import threading
import time
from collections.abc import Callable
from importlib import import_module
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

# Longer than the last bucket of FastAPI's coarse histogram, which ends at 1 s.
SLOW_SECONDS = 1.2
PATHS = ["/items", "/items", "/slow", "/fail"]

# Django reads its routes from this module.
urlpatterns: list[Any] = []


class ThreadingServer(socketserver.ThreadingMixIn, WSGIServer):
    daemon_threads = True


class QuietHandler(WSGIRequestHandler):
    def log_message(self, *_: Any) -> None:
        pass


def serve_wsgi(app: Any) -> int:
    server = make_server("127.0.0.1", 0, app, ThreadingServer, QuietHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.server_port


def work(name: str) -> int:
    """Handles a request, and returns its status."""
    time.sleep(SLOW_SECONDS if name == "slow" else 0.02)
    return 500 if name == "fail" else 200


def start_plain() -> int:
    client = import_module("prometheus_client")
    requests = client.Counter("translation_requests", "Translations.", ["endpoint"])
    errors = client.Counter("errors", "Failed translations.", ["endpoint", "type"])
    duration = client.Histogram("translation_duration_seconds", "Time per translation.", ["endpoint"])
    metrics = client.make_wsgi_app()

    def app(environ: dict[str, Any], start_response: Any) -> Any:
        path = environ["PATH_INFO"]
        if path == "/metrics":
            return metrics(environ, start_response)
        with duration.labels(path).time():
            status = work(path[1:])
        requests.labels(path).inc()
        if status != 200:
            errors.labels(path, "ModelTimeout").inc()
        start_response(f"{status} Done", [])
        return []

    return serve_wsgi(app)


def start_django() -> int:
    import_module("django.conf").settings.configure(
        ALLOWED_HOSTS=["127.0.0.1"],
        ROOT_URLCONF=__name__,
        INSTALLED_APPS=["django_prometheus"],
        MIDDLEWARE=[
            "django_prometheus.middleware.PrometheusBeforeMiddleware",
            "django_prometheus.middleware.PrometheusAfterMiddleware",
        ],
    )
    app = import_module("django.core.wsgi").get_wsgi_application()
    urls, response = import_module("django.urls"), import_module("django.http").HttpResponse
    for name in ("items", "slow", "fail"):
        urlpatterns.append(urls.path(name, lambda _, name=name: response(status=work(name)), name=name))
    urlpatterns.append(urls.path("", urls.include("django_prometheus.urls")))
    return serve_wsgi(app)


def start_fastapi() -> int:
    fastapi, uvicorn = import_module("fastapi"), import_module("uvicorn")
    app = fastapi.FastAPI()

    def handler(name: str) -> Callable[[], Any]:
        return lambda: fastapi.Response(status_code=work(name))

    for name in ("items", "slow", "fail"):
        app.add_api_route(f"/{name}", handler(name))
    import_module("prometheus_fastapi_instrumentator").Instrumentator().instrument(app).expose(app)
    listener = socket.create_server(("127.0.0.1", 0))
    server = uvicorn.Server(uvicorn.Config(app, log_level="error"))
    threading.Thread(target=server.run, args=([listener],), daemon=True).start()
    return int(listener.getsockname()[1])


def start_flask() -> int:
    app = import_module("flask").Flask(__name__)
    import_module("prometheus_flask_exporter").PrometheusMetrics(app)
    for name in ("items", "slow", "fail"):
        app.add_url_rule(f"/{name}", name, lambda name=name: ("", work(name)))
    return serve_wsgi(app)


def send_request(port: int, path: str) -> None:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("GET", path)
        connection.getresponse().read()


def send_requests(port: int) -> None:
    for path in itertools.cycle(PATHS):
        threading.Thread(target=send_request, args=(port, path), daemon=True).start()
        time.sleep(0.1)


def main() -> None:
    start = {"plain": start_plain, "django": start_django, "fastapi": start_fastapi, "flask": start_flask}[sys.argv[1]]
    port = start()
    threading.Thread(target=send_requests, args=(port,), daemon=True).start()
    print(f"127.0.0.1:{port}", flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main()

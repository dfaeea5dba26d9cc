"""An HTTP proxy in front of an S3 server, which injects faults."""

import contextlib
import copy
import http.client
import http.server
import threading
import time


class Proxy(http.server.ThreadingHTTPServer):
    """`fault(request)` returns None, a status with an error code, or the name of a fault in `Handler`."""

    def __init__(self, store_port, tls=None):
        super().__init__(("127.0.0.1", 0), Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        self.store_port = store_port
        self.inject()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def inject(self, fault=lambda request: None):
        self.fault, self.requests = fault, []

    def handle_error(self, *_):
        pass  # clients hang up


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        self.store = http.client.HTTPConnection("127.0.0.1", self.server.store_port)
        with contextlib.closing(self.store):
            super().handle()

    def forward(self):
        self.number = len(self.server.requests)
        self.server.requests.append(copy.copy(self))  # a handler serves all requests of a connection
        fault = self.server.fault(self)
        self.close_connection = fault in ("cut", "hang", "lost", "truncated")
        if fault == "cut":
            return
        body, size = bytearray(), int(self.headers.get("Content-Length", 0))
        while chunk := self.rfile.read(min(size - len(body), 1 << 16)):
            body += chunk
            if fault == "slow":
                time.sleep(1)
        if fault == "hang":
            return self.rfile.read(1)
        if isinstance(fault, tuple):
            status, headers, body = fault[0], [], f"<Error><Code>{fault[1]}</Code></Error>".encode()
        else:
            if fault == "slow":
                self.store.close()  # the store may have closed the idle connection
            self.store.request(self.command, self.path, body, dict(self.headers))
            response = self.store.getresponse()
            status, headers, body = response.status, response.getheaders(), response.read()
        if fault == "lost":
            return
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in ("content-length", "transfer-encoding", "connection"):
                self.send_header(name, value)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body[: (len(body) + 1) // 2] if fault == "truncated" else body)

    do_GET = do_PUT = do_DELETE = forward

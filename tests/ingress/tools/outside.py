"""The HTTPS server that the managers call: outside.py DIRECTORY ADDRESS

It appends a line with the body of each request for /record/NAME to DIRECTORY/NAME, and forwards the other requests to Pebble.
If DIRECTORY/hold contains the beginning of a request's path, Pebble processes the request, the file is renamed to `held`, and
the client never gets the response.
"""
import http.client
import ssl
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

PEBBLE_PORT = 14000
directory, address = Path(sys.argv[1]), sys.argv[2]
client_context = ssl.create_default_context(cafile=directory / "authority-ca.crt")


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        if self.path.startswith("/record/"):
            self.record(body)
        else:
            self.forward(body)

    do_HEAD = do_POST = do_GET

    def record(self, body):
        with open(directory / Path(self.path).name, "ab") as file:
            file.write(body + b"\n")
        self.send_response(204)
        self.end_headers()

    def forward(self, request_body):
        pebble = http.client.HTTPSConnection(address, PEBBLE_PORT, context=client_context)
        pebble.request(self.command, self.path, request_body, self.headers)
        response = pebble.getresponse()
        body = response.read()
        hold = directory / "hold"
        if response.status == 200 and hold.exists() and self.path.startswith(hold.read_text()):
            hold.rename(directory / "held")
            threading.Event().wait()
        self.log_request(response.status)
        self.send_response_only(response.status)
        for name, value in response.getheaders():
            if name not in ("Content-Length", "Transfer-Encoding"):
                self.send_header(name, value)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(directory / "authority.crt", directory / "authority.key")
server = ThreadingHTTPServer((address, 443), Handler)
server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()

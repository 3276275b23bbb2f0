"""The site. On SIGTERM it does what most servers do: it finishes the requests in progress, and drops its idle connections."""
import base64
import hashlib
import json
import os
import queue
import signal
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"  # RFC 6455, section 1.3
FINAL_TEXT_FRAME = 0x81
WORK_SECONDS = 0.02
PAGE = """<!doctype html><title>Shop</title><script>
var echoes = 0, socket = new WebSocket(`wss://${location.host}/socket`);
socket.onopen = () => setInterval(() => socket.send("ping"), 200);
socket.onmessage = event => { if (event.data == "ping") echoes++; };
</script>"""

in_progress = set()
events = queue.Queue()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        in_progress.add(self)
        try:
            self.route()
        finally:
            in_progress.remove(self)

    do_POST = do_GET

    def route(self):
        match self.path:
            case "/":
                self.respond(PAGE, "text/html")
            case "/digest":
                digest = hashlib.sha256()
                for block in self.read_body():
                    digest.update(block)
                time.sleep(WORK_SECONDS)
                self.respond(digest.hexdigest())
            case "/socket":
                self.echo_frames()
            case "/events":
                self.stream_events()
            case "/publish":
                events.put(b"".join(self.read_body()))
                self.respond("ok")
            case _:
                self.respond(json.dumps({"name": os.environ["NAME"], "request": self.requestline,
                                         "client": self.headers["X-Forwarded-For"], "scheme": self.headers["X-Forwarded-Proto"]}))

    def read_body(self):
        if self.headers["Transfer-Encoding"]:
            while size := int(self.rfile.readline(), 16):
                yield self.rfile.read(size)
                self.rfile.readline()
            self.rfile.readline()
        else:
            left = int(self.headers["Content-Length"] or 0)
            while block := self.rfile.read(min(left, 1 << 20)):
                left -= len(block)
                yield block

    def send_head(self, status, headers):
        self.send_response_only(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    def respond(self, body, content_type="text/plain"):
        # testssl.sh expects a security header, which is the application's choice.
        self.send_head(200, {"Content-Type": content_type, "Content-Length": len(body), "X-Content-Type-Options": "nosniff"})
        self.wfile.write(body.encode())

    def stream_events(self):
        """Sends each published event, until one is empty."""
        self.send_head(200, {"Content-Type": "text/event-stream", "Connection": "close"})
        while event := events.get():
            self.wfile.write(b"data: %s\n\n" % event)

    def echo_frames(self):
        """Echoes text frames of up to 125 bytes."""
        accept = base64.b64encode(hashlib.sha1((self.headers["Sec-WebSocket-Key"] + WEBSOCKET_GUID).encode()).digest())
        self.send_head(101, {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Accept": accept.decode()})
        self.close_connection = True
        while (head := self.rfile.read(6)) and head[0] == FINAL_TEXT_FRAME:
            length, mask = head[1] & 0x7F, head[2:]
            payload = [byte ^ mask[index % 4] for index, byte in enumerate(self.rfile.read(length))]
            self.wfile.write(bytes([FINAL_TEXT_FRAME, length, *payload]))


class Server(ThreadingHTTPServer):
    request_queue_size = 128


signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
with Server(("", 8080), Handler) as server:
    threading.Thread(target=server.serve_forever, args=[WORK_SECONDS]).start()
    signal.sigwait([signal.SIGTERM])
    server.shutdown()
while in_progress:
    time.sleep(0.001)
os._exit(0)

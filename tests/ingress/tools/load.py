"""Sends requests until SIGTERM, and prints a JSON line for each: load.py ROOT_CERTIFICATE HOST TIMEOUT_SECONDS ADDRESS...

No client retries. One opens a new connection only after `Connection: close`, GOAWAY or a failure, so a connection that closes
without notice is a failed request. curl and the HTTP/2 libraries would hide that.
"""
import hashlib
import http.client
import json
import os
import signal
import socket
import ssl
import struct
import sys
import threading
import time

PAUSE_SECONDS = 0.05
root, host, timeout, *addresses = sys.argv[1:]
stopped, output = threading.Event(), threading.Lock()


def check_digest(response, request_body):
    assert response == hashlib.sha256(request_body).hexdigest().encode(), response


# Each client is a generator that yields after every response, and ends when the server has asked for another connection.
def http1(stream, method, body, headers):
    connection = http.client.HTTPConnection(host)
    connection.sock = stream
    while connection.sock:
        connection.request(method, "/digest", body or None, headers)
        response = connection.getresponse()
        assert response.status == 200, (response.status, response.read())
        check_digest(response.read(), body)
        yield


# RFC 9113, section 6
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4


def http2(stream):
    def send(kind, flags, stream_id, payload):
        stream.sendall(len(payload).to_bytes(3) + struct.pack(">BBI", kind, flags, stream_id) + payload)

    fields = {":method": "POST", ":scheme": "https", ":authority": host, ":path": "/digest"}
    literals = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in fields.items())  # RFC 7541, section 6.2.2
    stream.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
    send(SETTINGS, 0, 0, b"")
    send(WINDOW_UPDATE, 0, 0, (1 << 30).to_bytes(4))
    request_id, is_open = 1, True
    with stream.makefile("rb") as reader:
        while is_open:
            body, response, has_ended = os.urandom(16), b"", False
            send(HEADERS, END_HEADERS, request_id, literals.encode())
            send(DATA, END_STREAM, request_id, body)
            while not has_ended:
                head = reader.read(9)
                assert head, "the connection has closed"
                length, kind, flags, stream_id = struct.unpack(">3sBBI", head)
                payload = reader.read(int.from_bytes(length))
                assert (kind, stream_id) != (RST_STREAM, request_id), f"RST_STREAM {payload.hex()}"
                if kind in (SETTINGS, PING) and not flags & ACK:
                    send(kind, ACK, 0, payload if kind == PING else b"")
                elif kind == GOAWAY:
                    is_open = False
                elif kind == DATA:
                    response += payload
                has_ended = kind in (DATA, HEADERS) and flags & END_STREAM
            check_digest(response, body)
            request_id += 2
            yield


CLIENTS = {
    "keep-alive GET": ("http/1.1", lambda stream: http1(stream, "GET", b"", {})),
    "keep-alive POST": ("http/1.1", lambda stream: http1(stream, "POST", os.urandom(20_000), {})),
    "new connections": ("http/1.1", lambda stream: http1(stream, "GET", b"", {"Connection": "close"})),
    "HTTP/2 POST": ("h2", http2),
}


def run(client, address):
    def report(error):
        with output:
            print(json.dumps({"time": time.time(), "client": client, "address": address, "connection": connections, "error": error}),
                  flush=True)

    protocol, exchanges = CLIENTS[client]
    context = ssl.create_default_context(cafile=root)
    context.set_alpn_protocols([protocol])
    connections = 0
    while not stopped.wait(PAUSE_SECONDS):
        connections += 1
        try:
            with context.wrap_socket(socket.create_connection((address, 443), float(timeout)), server_hostname=host) as stream:
                stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                for _ in exchanges(stream):
                    report(None)
                    if stopped.wait(PAUSE_SECONDS):
                        return
        except Exception as error:
            report(repr(error))


signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
for address in addresses:
    for client in CLIENTS:
        threading.Thread(target=run, args=[client, address]).start()
signal.sigwait([signal.SIGTERM])
stopped.set()

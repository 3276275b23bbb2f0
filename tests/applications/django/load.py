"""Writes orders and reads them back until it is killed, and never retries: load.py HOST:PORT...

Each address gets one client that keeps its connection, and one that connects for each request. Each request prints one of:

    START ok METHOD TOKEN VERSION SCHEMA REPLICA
    START failed METHOD TOKEN ADDRESS CONNECTION ERROR
"""

import http.client
import json
import os
import sys
import threading
import time
import uuid

PAUSE_SECONDS = 0.2
TIMEOUT_SECONDS = 30


def request(connection, method, token, mode):
    connection.request(method, f"/orders/{token}", headers={"Connection": mode})
    response = connection.getresponse()
    body = response.read()
    if response.status != 200:
        raise http.client.HTTPException(f"status {response.status}")
    return "{version} {schema} {replica}".format(**json.loads(body))


def run_client(address, mode):
    # The connection is opened again only after a failure, or after a response with `Connection: close`.
    connection = http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)
    while True:
        token = uuid.uuid4().hex
        for method in ("POST", "GET"):
            start = time.time()
            try:
                line = f"ok {method} {token} {request(connection, method, token, mode)}"
            except Exception as error:
                line = f"failed {method} {token} {address} {mode} {error!r}"
                connection.close()
            os.write(sys.stdout.fileno(), f"{start:.6f} {line}\n".encode())
            time.sleep(PAUSE_SECONDS)


for address in sys.argv[1:]:
    for mode in ("keep-alive", "close"):
        threading.Thread(target=run_client, args=(address, mode)).start()

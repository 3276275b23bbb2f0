"""Calls each method of app/rpc.py: call_rpc.py ROOT_CERTIFICATE HOST ADDRESS"""
import os
import queue
import sys
from pathlib import Path

import grpc

TIMEOUT_SECONDS = 60
root, host, address = sys.argv[1:]
credentials = grpc.ssl_channel_credentials(Path(root).read_bytes())
with grpc.secure_channel(f"{address}:443", credentials, [("grpc.ssl_target_name_override", host)]) as channel:
    large = os.urandom(3 << 20)
    assert channel.unary_unary("/Echo/Once")(large, timeout=TIMEOUT_SECONDS) == large

    # Each message waits for the previous response, so a proxy that buffers either direction fails.
    requests = queue.Queue()
    responses = channel.stream_stream("/Echo/Stream")(iter(requests.get, None), timeout=TIMEOUT_SECONDS)
    for message in [b"one", b"two", b"three"]:
        requests.put(message)
        assert next(responses) == message
    requests.put(None)
    assert list(responses) == [] and responses.code() == grpc.StatusCode.OK

    failure = channel.unary_unary("/Echo/Fail").future(b"", timeout=TIMEOUT_SECONDS)
    assert (failure.code(), failure.details()) == (grpc.StatusCode.NOT_FOUND, "no such item"), failure

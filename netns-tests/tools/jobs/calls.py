"""The gRPC server and client of the benchmark's real jobs."""

import argparse
import importlib
import itertools
import os
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

# Debian's package has no type annotations.
grpc = importlib.import_module("grpc")
PORT = 50051
RESPONSE = bytes(2000)
CHUNK = bytes(16_000)


def respond(request: bytes, _context: object) -> bytes:
    """Takes about as many seconds as the request says."""
    time.sleep(float(request) * random.uniform(0.8, 1.2))
    return RESPONSE


def discard(chunks: Iterator[bytes], _context: object) -> bytes:
    for _ in chunks:
        pass
    return b""


def serve() -> None:
    methods = {
        "call": grpc.unary_unary_rpc_method_handler(respond),
        "download": grpc.unary_stream_rpc_method_handler(lambda *_: itertools.repeat(CHUNK)),
        "upload": grpc.stream_unary_rpc_method_handler(discard),
    }
    server = grpc.server(ThreadPoolExecutor(16), [grpc.method_handlers_generic_handler("jobs", methods)])
    server.add_insecure_port(f"0.0.0.0:{PORT}")
    server.start()
    server.wait_for_termination()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["serve", "call", "download", "upload"])
    parser.add_argument("--callers", type=int, default=1)
    parser.add_argument("--calls", type=int, default=100_000, help="by each caller")
    parser.add_argument("--work-ms", type=int, default=0, help="of the server for each call")
    options = parser.parse_args()
    if options.action == "serve":
        return serve()

    channel = grpc.insecure_channel(f"{os.environ['SERVER']}:{PORT}")
    grpc.channel_ready_future(channel).result()

    def call(caller: int) -> None:
        # Callers that began together would stay in step, and look like one.
        time.sleep(0.037 * caller)
        for _ in range(options.calls):
            channel.unary_unary("/jobs/call")(str(options.work_ms / 1000).encode())

    if options.action == "call":
        list(ThreadPoolExecutor(options.callers).map(call, range(options.callers)))
    elif options.action == "download":
        discard(channel.unary_stream("/jobs/download")(b""), None)
    else:
        channel.stream_unary("/jobs/upload")(itertools.repeat(CHUNK))


if __name__ == "__main__":
    main()

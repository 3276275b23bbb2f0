"""A gRPC server with a unary method, a bidirectional stream, and a method that fails."""
from concurrent.futures import ThreadPoolExecutor

import grpc

methods = {
    "Once": grpc.unary_unary_rpc_method_handler(lambda request, context: request),
    "Stream": grpc.stream_stream_rpc_method_handler(lambda requests, context: requests),
    "Fail": grpc.unary_unary_rpc_method_handler(lambda request, context: context.abort(grpc.StatusCode.NOT_FOUND, "no such item")),
}
server = grpc.server(ThreadPoolExecutor(), [grpc.method_handlers_generic_handler("Echo", methods)])
server.add_insecure_port("0.0.0.0:8080")
server.start()
server.wait_for_termination()

"""Answers each call with its host name."""
import socket
from concurrent.futures import ThreadPoolExecutor

import grpc

methods = {"Get": grpc.unary_unary_rpc_method_handler(lambda request, context: socket.gethostname().encode())}
server = grpc.server(ThreadPoolExecutor(), [grpc.method_handlers_generic_handler("Name", methods)])
server.add_insecure_port("[::]:50051")
server.start()
server.wait_for_termination()

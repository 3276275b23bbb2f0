"""Prints the number of servers that answer the calls on one channel."""
import grpc

with grpc.insecure_channel("dns:///server:50051", [("grpc.lb_policy_name", "round_robin")]) as channel:
    get_name = channel.unary_unary("/Name/Get")
    print(len({get_name(b"", timeout=30) for _ in range(300)}))

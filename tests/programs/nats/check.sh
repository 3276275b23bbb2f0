# shellcheck shell=bash
# Two servers learn each other's addresses from a third. NATS forwards a message only over such a direct route.
is_delivered() { client sh -c 'printf "PUB orders 6\r\noolong\r\n" | nc -N nats1 4222' && matches oolong logs subscriber; }
eventually "a message from nats1 reaches a subscriber of nats2" is_delivered

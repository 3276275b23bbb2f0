#!/bin/sh
# Succeeds if the store has an entry for each acknowledged request. The last entry may still be on its way.
for _ in 1 2 3; do
    stored=$(curl -sSf --max-time 5 "http://127.0.0.1:$PORT/") && [ "$stored" -ge "$BULKHEAD_SUCCEEDED_REQUESTS" ] && exit 0
    sleep 1
done
echo "$BULKHEAD_SUCCEEDED_REQUESTS entries were acknowledged, and ${stored:-none} are stored"
exit 1

#!/bin/sh
# The check of a chaos run: every vote that the application confirmed must appear in the result.
confirmed=${BULKHEAD_SUCCEEDED_REQUESTS:?run this script with bulkhead chaos run --check}
# The worker needs a moment to empty the queue.
for _ in $(seq 15); do
    counted=$(curl -sf --max-time 5 http://localhost:8081/cgi-bin/result | awk '{ sum += $2 } END { print sum + 0 }')
    [ "$counted" -ge "$confirmed" ] && break
    sleep 1
done
echo "$confirmed votes were confirmed, and $counted were counted"
[ "$counted" -ge "$confirmed" ]

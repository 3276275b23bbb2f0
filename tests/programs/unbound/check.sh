# shellcheck shell=bash
# A DNS server binds port 53 of all addresses, and its container still resolves other services.
eventually "it answers over UDP" matches '"open"' client host -t TXT shop.test dns
matches '"open"' client host -T -t TXT shop.test dns
matches 'has address' inside dns host -t A client

# shellcheck shell=bash
# memcached sets its limit of open files, and answers a client that has closed its half of the connection.
send() { client sh -c "printf '$1' | nc -N cache 11211"; }
eventually "a value is stored" matches ^STORED send 'set item 0 0 3\r\ntea\r\n'
matches ^tea send 'get item\r\n'

# shellcheck shell=bash
# The server runs with the IDs from its environment, and its files belong to them.
eventually "the server answers" prints 'uid=1234(abc) gid=5678(abc) groups=5678(abc),100(users)' fetch app:8000/id
prints 1234:5678 inside app stat -c %u:%g /config/id

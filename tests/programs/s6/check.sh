# shellcheck shell=bash
# s6 is PID 1, and restarts a server that binds port 80 without root.
eventually "the server answers" fetch app/pid
old_pid=$(fetch app/pid)
inside app s6-svc -k /run/service/web
has_restarted() { local pid; pid=$(fetch app/pid) && [ "$pid" != "$old_pid" ]; }
eventually "a new server answers" has_restarted
